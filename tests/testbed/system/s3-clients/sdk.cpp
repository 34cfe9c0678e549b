// sdk BUCKET FROM TO: the current library for C++. Its checksum is CRC64NVME.
#include <aws/core/Aws.h>
#include <aws/s3/S3Client.h>
#include <aws/s3/model/CreateBucketRequest.h>
#include <aws/s3/model/GetObjectRequest.h>
#include <aws/s3/model/PutObjectRequest.h>
#include <filesystem>
#include <fstream>
#include <iostream>

using namespace Aws::S3::Model;

template <typename Outcome> static Outcome demand(Outcome outcome) {
    if (!outcome.IsSuccess()) {
        std::cerr << outcome.GetError() << std::endl;
        std::_Exit(1);
    }
    return outcome;
}

int main(int, char **arguments) {
    Aws::InitAPI({});
    Aws::S3::S3ClientConfiguration configuration;
    configuration.endpointOverride = std::getenv("AWS_ENDPOINT_URL");
    if (auto authority = std::getenv("AWS_CA_BUNDLE")) configuration.caFile = authority;
    Aws::S3::S3Client client(configuration);
    auto bucket = arguments[1];
    demand(client.CreateBucket(CreateBucketRequest().WithBucket(bucket)));
    for (auto &file : std::filesystem::directory_iterator(arguments[2])) {
        auto key = file.path().filename().string();
        auto put = PutObjectRequest().WithBucket(bucket).WithKey(key);
        put.SetBody(std::make_shared<std::fstream>(file.path(), std::ios::in | std::ios::binary));
        demand(client.PutObject(put));
        auto got = demand(client.GetObject(GetObjectRequest().WithBucket(bucket).WithKey(key)));
        std::ofstream(std::filesystem::path(arguments[3]) / key) << got.GetResult().GetBody().rdbuf();
    }
    std::_Exit(0);
}
