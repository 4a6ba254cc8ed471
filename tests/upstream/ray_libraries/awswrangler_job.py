"""awswrangler: the sizes of objects in a mock of S3. The serial path is its engine `python`."""

import os

from job import PARALLEL, finish, size, start_ray

os.environ |= {
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_ENDPOINT_URL": "http://127.0.0.1:5555",  # in the job's own network namespace
    "WR_S3_ENDPOINT_URL": "http://127.0.0.1:5555",
    "WR_ENGINE": "ray" if PARALLEL else "python",
    "WR_MEMORY_FORMAT": "pandas",
}

import awswrangler
import boto3
from moto.server import ThreadedMotoServer

ThreadedMotoServer("127.0.0.1", 5555, verbose=False).start()
start_ray()
client = boto3.client("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL"])
client.create_bucket(Bucket="bucket")
for number in range(size(8, 1000)):
    client.put_object(Bucket="bucket", Key=f"data/{number}", Body=bytes(number + 1))
assert awswrangler.engine.get().value == os.environ["WR_ENGINE"]
finish(awswrangler.s3.size_objects("s3://bucket/data/"))
