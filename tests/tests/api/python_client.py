"""A client for a TLS-enabled kvd cluster that uses only grpcio and proto/*.proto.

python_client.py PROTO_DIR HOST:PORT CA CERT KEY
"""

import importlib
import os
import sys
import tempfile
from pathlib import Path

import grpc
from grpc_tools import protoc


def generate_modules(proto_dir):
    """Compiles kv.proto and returns the generated message and service modules."""
    out = tempfile.mkdtemp()
    files = [os.path.join(proto_dir, "kv.proto")]
    args = ["protoc", f"-I{proto_dir}", f"--python_out={out}", f"--grpc_python_out={out}"]
    assert protoc.main(args + files) == 0
    sys.path.insert(0, out)
    return importlib.import_module("kv_pb2"), importlib.import_module("kv_pb2_grpc")


def read(path):
    return Path(path).read_bytes()


def main():
    proto_dir, address, ca, cert, key = sys.argv[1:]
    kv, services = generate_modules(proto_dir)
    secured = grpc.ssl_channel_credentials(read(ca), read(key), read(cert))
    with grpc.secure_channel(address, secured) as channel:
        client = services.KvStub(channel)
        wait = {"timeout": 30}

        # A binary value round-trips unchanged.
        value = bytes(range(256)) * 40
        client.Put(kv.PutRequest(key=b"py", value=value), **wait)
        got = client.Get(kv.GetRequest(key=b"py"), **wait)
        assert [it.value for it in got.siblings] == [value]

        # A put with a context replaces the value, and a put without one adds a sibling.
        client.Put(kv.PutRequest(key=b"py", value=b"second", context=got.context), **wait)
        client.Put(kv.PutRequest(key=b"py", value=b"beside"), **wait)
        got = client.Get(kv.GetRequest(key=b"py"), **wait)
        assert sorted(it.value for it in got.siblings) == [b"beside", b"second"], got

        # A context replaces or deletes all siblings that it covers.
        client.Put(kv.PutRequest(key=b"py", value=b"merged", context=got.context), **wait)
        got = client.Get(kv.GetRequest(key=b"py"), **wait)
        assert [it.value for it in got.siblings] == [b"merged"]
        client.Delete(kv.DeleteRequest(key=b"py", context=got.context), **wait)
        got = client.Get(kv.GetRequest(key=b"py"), **wait)
        assert not got.siblings

        # Scans stay within the client's default message limit however large the values are. Reading
        # a value above that limit requires raising it.
        for number in range(6):
            client.Put(kv.PutRequest(key=b"large/%d" % number, value=bytes(1 << 20)), **wait)
        client.Put(kv.PutRequest(key=b"larger", value=bytes(5 << 20)), **wait)
        listed, cursor = [], b""
        while True:
            page = client.Scan(kv.ScanRequest(prefix=b"large/", cursor=cursor), **wait)
            listed += [item.key for item in page.items]
            cursor = page.next
            if not cursor:
                break
        assert sorted(listed) == [b"large/%d" % number for number in range(6)], listed
        raised_limit = [("grpc.max_receive_message_length", 64 << 20)]
        with grpc.secure_channel(address, secured, options=raised_limit) as wide:
            got = services.KvStub(wide).Get(kv.GetRequest(key=b"larger"), **wait)
            assert len(got.siblings[0].value) == 5 << 20

        # An error has a status code, a message and a typed detail in the trailer.
        try:
            client.Put(kv.PutRequest(key=b"", value=b"x"), **wait)
            raise AssertionError("an empty key was accepted")
        except grpc.RpcError as error:
            assert error.code() == grpc.StatusCode.INVALID_ARGUMENT, error
            trailer = dict(error.trailing_metadata())
            assert b"kvd.v1.ErrorDetail" in trailer["grpc-status-details-bin"]

    # A plaintext client is rejected with an explanation.
    with grpc.insecure_channel(address) as channel:
        try:
            services.KvStub(channel).Get(kv.GetRequest(key=b"py"), timeout=2)
            raise AssertionError("a plaintext request was served")
        except grpc.RpcError as error:
            # grpcio retries until the deadline, and logs the message of each GOAWAY frame.
            refused = [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED]
            assert error.code() in refused, error
    print("put get siblings delete errors: ok")


main()
