"""An S3 store of others' making, moto, with one bucket. It checks the signature of each request.

Prints {"url", "key", "secret"}, then serves until stdin closes.
"""

import json
import logging
import os
import sys

# The requests below need no key yet.
os.environ["INITIAL_NO_AUTH_ACTION_COUNT"] = "4"

import boto3
from moto.server import ThreadedMotoServer

logging.getLogger("werkzeug").setLevel(logging.ERROR)
server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
server.start()
url = "http://%s:%d" % server.get_host_and_port()
session = boto3.Session("nobody", "nothing", region_name="us-east-1")
iam = session.client("iam", endpoint_url=url)
iam.create_user(UserName="weft")
key = iam.create_access_key(UserName="weft")["AccessKey"]
allowed = {"Effect": "Allow", "Action": ["s3:GetObject", "s3:PutObject", "s3:ListBucket"], "Resource": "*"}
policy = json.dumps({"Version": "2012-10-17", "Statement": [allowed]})
iam.put_user_policy(UserName="weft", PolicyName="backups", PolicyDocument=policy)
session.client("s3", endpoint_url=url).create_bucket(Bucket=sys.argv[1])
print(json.dumps({"url": url, "key": key["AccessKeyId"], "secret": key["SecretAccessKey"]}), flush=True)
sys.stdin.read()
