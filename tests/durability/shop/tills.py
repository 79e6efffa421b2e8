"""The programs on a shop's box: a till for each interface, and a back office that keeps the node busy.

usage: tills.py SETTINGS_AS_JSON

A till reads a price, records a sale, and prints the key of the sale once it is acknowledged.
"""

import itertools
import json
import os
import subprocess
import sys
import threading
import time
import urllib.request

import boto3
import ratoon

SETTINGS = json.loads(sys.argv[1])
SALE_PAUSE_SECONDS = 0.3
client = ratoon.connect(config_dir=SETTINGS["config"])


def command(*arguments: str, content: bytes = b"") -> bytes:
    line = [SETTINGS["program"], "--config-dir", SETTINGS["config"], *arguments]
    return subprocess.run(line, input=content, capture_output=True, check=True).stdout


def by_command_line(key: str) -> None:
    command("get", "catalog/prices", "tea")
    command("put", "till/sales", key, key)


def by_http(key: str) -> None:
    for method, path, body in ("GET", "catalog/prices/tea", None), ("PUT", f"till/sales/{key}", key.encode()):
        url, headers = f"http://{SETTINGS['http']}/v1/records/{path}", {"Authorization": f"Bearer {SETTINGS['token']}"}
        urllib.request.urlopen(urllib.request.Request(url, body, headers, method=method)).read()


def by_python(key: str) -> None:
    """This till also prunes its sales at once, which the hub must still get."""
    client.collection("catalog/prices", ratoon.BYTES)["tea"]
    sales = client.collection("till/sales", ratoon.BYTES)
    sales[key] = key.encode()
    del sales[key]


s3 = boto3.client("s3", "us-east-1", endpoint_url=f"http://{SETTINGS['s3']}")


def by_s3(key: str) -> None:
    s3.get_object(Bucket="catalog", Key="prices/tea")["Body"].read()
    s3.put_object(Bucket="till", Key=f"sales/{key}", Body=key.encode())


def write_records(key: str) -> None:
    records = client.collection("prod/items", ratoon.BYTES)
    for number in range(20):
        records[f"{key}-{number}"] = os.urandom(16_000)
    list(itertools.islice(records.items(prefix="records"), 500))


def write_video(_: str) -> None:
    command("put", "prod/items", "video", "--file", "/dev/stdin", content=os.urandom(20 << 20))
    command("get", "prod/items", "video")


def repeat(name: str, work) -> None:
    for number in itertools.count():
        key = f"{name}-{SETTINGS['boot']}-{number}"
        try:
            work(key)
            os.write(1, f"{key}\n".encode())
        except Exception as error:
            print(key, repr(error), file=sys.stderr)
        time.sleep(SALE_PAUSE_SECONDS)


JOBS = {"cli": by_command_line, "http": by_http, "python": by_python, "s3": by_s3, "video": write_video}
for name, work in [*JOBS.items(), *((f"records{number}", write_records) for number in range(4))]:
    threading.Thread(target=repeat, args=(name, work)).start()
