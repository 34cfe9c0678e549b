"""minio_sdk.py BUCKET: MinIO's library for Python, at a gateway with TLS and a master key."""

from __future__ import annotations

import io
import json
import os
import random
import sys
from collections.abc import Callable
from typing import Any

from minio import Minio
from minio.commonconfig import REPLACE, ComposeSource, CopySource
from minio.credentials import AssumeRoleProvider
from minio.deleteobjects import DeleteObject
from minio.error import S3Error
from minio.sse import SseCustomerKey, SseS3
from minio.sseconfig import Rule, SSEConfig

MIB = 1 << 20
BUCKET = sys.argv[1]
ENDPOINT = os.environ["AWS_ENDPOINT_URL"]
HOST = ENDPOINT.removeprefix("https://")
ACCESS_KEY = os.environ["AWS_ACCESS_KEY_ID"]
SECRET = os.environ["AWS_SECRET_ACCESS_KEY"]
NOISE = random.Random(1).randbytes(12 * MIB)
NAME = "ü 日本/😀"
owner = Minio(HOST, ACCESS_KEY, SECRET)


def put(client: Minio, name: str, data: bytes, **options: Any) -> None:
    client.put_object(BUCKET, name, io.BytesIO(data), len(data), part_size=5 * MIB, **options)


def get(client: Minio, name: str, **options: Any) -> bytes:
    return bytes(client.get_object(BUCKET, name, **options).read())


def refusal(request: Callable[[], object]) -> str | None:
    try:
        request()
    except S3Error as error:
        return str(error.code)
    return None


def copies() -> None:
    put(owner, NAME, NOISE)
    owner.copy_object(BUCKET, NAME, CopySource(BUCKET, NAME), metadata={"camera": "old"}, metadata_directive=REPLACE)
    [listed] = owner.list_objects(BUCKET, recursive=True, include_user_meta=True)
    assert listed.metadata
    assert listed.metadata["X-Amz-Meta-Camera"] == "old", listed.metadata

    sources = [ComposeSource(BUCKET, NAME, offset=7, length=6 * MIB), ComposeSource(BUCKET, NAME)]
    owner.compose_object(BUCKET, "composed", sources)
    owner.remove_object(BUCKET, NAME)
    assert get(owner, "composed") == NOISE[7 : 7 + 6 * MIB] + NOISE


def encryption() -> None:
    first = SseCustomerKey(NOISE[:32])
    second = SseCustomerKey(NOISE[32:64])
    put(owner, "own", NOISE, sse=first)
    owner.copy_object(BUCKET, "own", CopySource(BUCKET, "own", ssec=first), sse=second)
    assert get(owner, "own", ssec=second, offset=5 * MIB - 9, length=99) == NOISE[5 * MIB - 9 :][:99]
    assert refusal(lambda: get(owner, "own", ssec=first)) == "InvalidArgument"

    put(owner, "sealed", NOISE, sse=SseS3())
    assert get(owner, "sealed") == NOISE

    assert owner.get_bucket_encryption(BUCKET) is None
    owner.set_bucket_encryption(BUCKET, SSEConfig(Rule.new_sse_s3_rule()))
    put(owner, "default", b"data")
    headers = owner.stat_object(BUCKET, "default").metadata
    assert headers
    assert headers["x-amz-server-side-encryption"] == "AES256"


def temporary_key() -> None:
    statement = {"Effect": "Allow", "Action": ["s3:GetObject"], "Resource": [f"arn:aws:s3:::{BUCKET}/default"]}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    provider = AssumeRoleProvider(
        sts_endpoint=ENDPOINT, access_key=ACCESS_KEY, secret_key=SECRET, policy=policy, region="us-east-1"
    )
    # Without a region it would ask for the location of the bucket, which this policy does not allow.
    guest = Minio(HOST, credentials=provider, region="us-east-1")

    assert get(guest, "default") == b"data"
    assert refusal(lambda: get(guest, "sealed")) == "AccessDenied"
    assert refusal(lambda: put(guest, "default", b"other")) == "AccessDenied"


owner.make_bucket(BUCKET)
copies()
encryption()
temporary_key()

everything = [DeleteObject(str(found.object_name)) for found in owner.list_objects(BUCKET, recursive=True)]
assert not list(owner.remove_objects(BUCKET, everything))
owner.remove_bucket(BUCKET)
