"""boto.py BUCKET: boto3 with its default settings, but for retries, which would hide errors."""

import base64
import hashlib
import io
import os
import random
import sys
import zlib
from collections.abc import Callable
from typing import Any

import boto3
import urllib3
from botocore.config import Config
from botocore.exceptions import ClientError

MIB = 1 << 20
BUCKET = sys.argv[1]
IS_TLS = os.environ["AWS_ENDPOINT_URL"].startswith("https:")
NOISE = random.Random(1).randbytes(18 * MIB)
ONCE = Config(retries={"total_max_attempts": 1})
s3 = boto3.client("s3", config=ONCE)
web = urllib3.PoolManager(ca_certs=os.environ.get("AWS_CA_BUNDLE"), retries=False)


def crc(polynomial: int, length: int) -> Callable[[bytes], bytes]:
    def digest(data: bytes) -> bytes:
        value = ones = (1 << 8 * length) - 1
        for byte in data:
            value ^= byte
            for _ in range(8):
                value = value >> 1 ^ polynomial * (value & 1)
        return (value ^ ones).to_bytes(length, "big")

    return digest


OWN_DIGESTS: dict[str, Callable[[bytes], bytes]] = {
    "CRC32": lambda data: zlib.crc32(data).to_bytes(4, "big"),
    "SHA1": lambda data: hashlib.sha1(data).digest(),
    "SHA256": lambda data: hashlib.sha256(data).digest(),
}
# boto3 computes these only with a further package, which also replaces its signer.
DIGESTS = OWN_DIGESTS | {"CRC32C": crc(0x82F63B78, 4), "CRC64NVME": crc(0x9A6C9329AC4BC9B5, 8)}


def checksum(name: str, data: bytes) -> str:
    return base64.b64encode(DIGESTS[name](data)).decode()


def noise(size: int) -> bytes:
    return NOISE[size % 1009 :][:size]


def expect(key: str, data: bytes) -> Any:
    answer = s3.get_object(Bucket=BUCKET, Key=key)
    assert answer["Body"].read() == data, key
    assert not answer.get("ContentEncoding"), answer
    return answer


def refusal(operation: Callable[..., Any], **arguments: Any) -> str:
    try:
        answer = operation(Bucket=BUCKET, **arguments)
    except ClientError as error:
        return str(error.response["Error"]["Code"])
    raise AssertionError(answer)


def sizes() -> None:
    has_trailer = []

    def note(request: Any, **_: Any) -> None:
        has_trailer.append("X-Amz-Trailer" in request.headers)

    s3.meta.events.register("before-send.s3.PutObject", note)
    for size in [0, 1, *(border + step for border in (4096, 65536, MIB) for step in (-1, 0, 1)), 4 * MIB + 1]:
        data = noise(size)
        s3.put_object(Bucket=BUCKET, Key="size", Body=data, Metadata={"size": str(size)})
        answer = expect("size", data)
        assert answer["ETag"] == f'"{hashlib.md5(data).hexdigest()}"', answer
        assert (answer["ChecksumCRC32"], answer["Metadata"]) == (checksum("CRC32", data), {"size": str(size)}), answer
    assert set(has_trailer) == {IS_TLS}, has_trailer


def checksums() -> None:
    data = noise(5000)
    for name in DIGESTS:
        field, right = f"Checksum{name}", checksum(name, data)
        how = {"ChecksumAlgorithm": name} if name in OWN_DIGESTS else {field: right}
        assert s3.put_object(Bucket=BUCKET, Key=name, Body=data, **how)[field] == right
        assert refusal(s3.put_object, Key=name, Body=b"other", **{field: right}) == "BadDigest"
        assert expect(name, data)[field] == right


def transfers() -> None:
    for size in (8 * MIB, 16 * MIB + 1):
        data, back = noise(size), io.BytesIO()
        s3.upload_fileobj(io.BytesIO(data), BUCKET, "large")
        s3.copy({"Bucket": BUCKET, "Key": "large"}, BUCKET, "copy")
        s3.download_fileobj(BUCKET, "copy", back)
        assert back.getvalue() == data
    across = s3.get_object(Bucket=BUCKET, Key="large", Range=f"bytes={8 * MIB - 3}-{8 * MIB + 2}")
    assert across["Body"].read() == data[8 * MIB - 3 : 8 * MIB + 3]


def parts() -> None:
    pieces = [noise(5 * MIB + 1), noise(7)]
    whole = b"".join(pieces)
    for name, kind in [*((name, "COMPOSITE") for name in OWN_DIGESTS), ("CRC32", "FULL_OBJECT")]:
        field, where = f"Checksum{name}", {"Bucket": BUCKET, "Key": "parts"}
        where["UploadId"] = s3.create_multipart_upload(**where, ChecksumAlgorithm=name, ChecksumType=kind)["UploadId"]
        listed = []
        for number, piece in enumerate(pieces, 1):
            answer = s3.upload_part(**where, PartNumber=number, Body=piece, ChecksumAlgorithm=name)
            listed.append({"PartNumber": number, "ETag": answer["ETag"], field: answer[field]})
        composite = checksum(name, b"".join(map(DIGESTS[name], pieces))) + "-2"
        right = composite if kind == "COMPOSITE" else checksum(name, whole)
        assert s3.complete_multipart_upload(**where, MultipartUpload={"Parts": listed})[field] == right
        answer = expect("parts", whole)
        assert (answer[field], answer["ChecksumType"]) == (right, kind), answer


def presigned() -> None:
    key, data = "signed/a b+ü%", noise(70000)
    # Unless it is told otherwise, it presigns with version 2.
    for client in (s3, boto3.client("s3", config=Config(signature_version="s3v4"))):
        put, get = (
            client.generate_presigned_url(it, {"Bucket": BUCKET, "Key": key}) for it in ("put_object", "get_object")
        )
        assert web.request("PUT", put, body=data).status == 200
        assert web.request("GET", get).data == data
        assert web.request("GET", get.replace("/signed/", "/other/")).status == 403
        form = client.generate_presigned_post(
            BUCKET, "form/${filename}", Conditions=[["content-length-range", 1, 70000]]
        )
        for body, status in ((data, 204), (data + b"!", 400)):
            answer = web.request("POST", form["url"], fields={**form["fields"], "file": ("a.bin", body)})
            assert answer.status == status, answer.data
        expect("form/a.bin", data)
        s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": key}, {"Key": "form/a.bin"}]})


def keys() -> None:
    odd = ["a", "a/", "a/b", "a//b", "a/../b", "./c", "a b", "a+b", "%41", "<&>", "\x01\r\n", "?#", "ü" * 510]
    names = sorted((f"odd/{key}" for key in odd), key=str.encode)
    for key in names:
        s3.put_object(Bucket=BUCKET, Key=key, Body=key.encode())
    for listing in ("list_objects", "list_objects_v2"):
        pages = s3.get_paginator(listing).paginate(Bucket=BUCKET, Prefix="odd/", PaginationConfig={"PageSize": 2})
        assert list(pages.search("Contents[].Key")) == names
    for key in names:
        expect(key, key.encode())
    assert refusal(s3.put_object, Key="odd/a", Body=b"", IfNoneMatch="*") == "PreconditionFailed"
    assert refusal(s3.get_object, Key="odd/b") == "NoSuchKey"


s3.create_bucket(Bucket=BUCKET)
for scene in (sizes, checksums, transfers, parts, presigned, keys):
    scene()
