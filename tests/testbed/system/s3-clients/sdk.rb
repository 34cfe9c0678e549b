# sdk.rb BUCKET FROM TO: the library for Ruby, as Debian has it.
require "aws-sdk-s3"

name, from, to = ARGV
options = { endpoint: ENV.fetch("AWS_ENDPOINT_URL"), force_path_style: true, ssl_ca_bundle: ENV["AWS_CA_BUNDLE"] }
bucket = Aws::S3::Resource.new(options).create_bucket(bucket: name)
Dir.each_child(from) do |key|
  bucket.object(key).upload_file("#{from}/#{key}", multipart_threshold: 15 << 20)
  bucket.object(key).download_file("#{to}/#{key}")
end
