"""Runs a cluster of released daemons, and records the responses to its writes."""

import base64
import contextlib
import hashlib
import json
import os
import signal
import struct
import subprocess
import sys
import threading
import time
import zlib
from pathlib import Path

import grpc

# gRPC compiles the schemas that it finds on the module search path.
sys.path.append(str(Path(__file__).resolve().parents[4] / "proto"))
kv, kv_services = grpc.protos_and_services("kv.proto")
admin, admin_services = grpc.protos_and_services("admin.proto")
replica = grpc.protos("replica.proto")

WAL_BLOCK = 4096
WAL_METADATA = 2


def wait_for(description, poll):
    deadline, error = time.monotonic() + 60, None
    while time.monotonic() < deadline:
        try:
            if result := poll():
                return result
        except grpc.RpcError as failure:
            error = failure
        time.sleep(0.02)
    raise TimeoutError(f"timed out waiting for {description}; last error: {error}")


def compress(source, target):
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(subprocess.check_output(["zstd", "-19", "--stdout", source]))


class WalFollower:
    """Collects every entry of a WAL. A checkpoint recycles segments, so they must be read early."""

    def __init__(self, data_dir):
        self.data_dir, self.lock = data_dir, threading.Lock()
        self.segments, self.groups = {}, {}
        threading.Thread(target=self.follow, daemon=True).start()

    def follow(self):
        while True:
            self.poll()
            time.sleep(0.02)

    def poll(self):
        with self.lock:
            with contextlib.suppress(FileNotFoundError):
                for path in self.data_dir.glob("store/log-*[0-9]"):
                    if (number := int(path.name[4:])) not in self.segments:
                        self.segments[number] = (os.open(path, os.O_RDONLY), None, WAL_BLOCK)
            for number in self.segments:
                while self.read_group(number):
                    pass

    def read_group(self, number):
        file, salt, offset = self.segments[number]
        head = os.pread(file, 24, offset)
        if head[:12] != b"GRUP" + number.to_bytes(8, "big"):
            return False
        length, checksum = struct.unpack_from(">II", head, 16)
        salt, group = salt or os.pread(file, 8, 17), os.pread(file, length, offset + 24)
        if zlib.crc32(salt + head[4:20] + group) != checksum:
            return False  # the group is still being written
        entries, at = self.groups.setdefault((number, offset), []), 0
        while at < length:
            kind, key_length, value_length = struct.unpack_from(">BHI", group, at)
            value = at + 7 + key_length
            entries.append((kind, group[at + 7 : value], group[value : value + value_length]))
            at = value + value_length
        self.segments[number] = (file, salt, offset - (24 + length) // -WAL_BLOCK * WAL_BLOCK)
        return True

    def read(self):
        """Returns the entries so far, oldest first, as (kind, key, value)."""
        self.poll()
        with self.lock:
            return [entry for position in sorted(self.groups) for entry in self.groups[position]]


class Node:
    def __init__(self, directory, number):
        self.name, self.ip = f"n{number}", f"127.0.0.{number + 1}"
        self.address = f"{self.ip}:7400"
        self.data_dir = directory / self.name
        self.process = None
        self.wal = WalFollower(self.data_dir)

    def start(self, program, env):
        command = [program, "--listen", self.address, "--data-dir", self.data_dir]
        # Anti-entropy would remove the differences that the samples are meant to preserve.
        env = {"KVD_DISK_FULL_PERCENT": "101", "KVD_REPAIR_EVERY": "off", **env}
        with self.data_dir.with_suffix(".log").open("a") as log:
            self.process = subprocess.Popen([*command, "--cache-mib", "16"], env=env, stderr=log)
        channel = grpc.insecure_channel(self.address, [("grpc.enable_http_proxy", 0)])
        self.kv, self.admin = kv_services.KvStub(channel), admin_services.AdminStub(channel)
        wait_for(f"{self.name} to start", self.view)

    def stop(self, how=signal.SIGKILL):
        if self.process:
            self.process.send_signal(how)
            status, self.process = self.process.wait(), None
            assert how == signal.SIGKILL or status == 0, status

    def view(self):
        return self.admin.GetCluster(admin.GetClusterRequest(), timeout=10)

    def read_copy(self, keyspace, key):
        request = admin.ReadCopyRequest(keyspace=keyspace, key=key.encode())
        return self.admin.ReadCopy(request, timeout=10).copies

    def read_metadata(self, name):
        wanted = (WAL_METADATA, name.encode())
        return next((it[2] for it in reversed(self.wal.read()) if it[:2] == wanted), b"")

    def read_records(self, key):
        """Returns the versions of a key in the WAL, oldest first, including hints."""
        entries = (it for it in self.wal.read() if it[0] != WAL_METADATA)
        return [value for _, stored, value in entries if stored.endswith(key.encode())]

    def read_history(self):
        return replica.History.FromString(self.read_metadata("history"))

    def read_layouts(self):
        """Returns the encoded layouts in the WAL, by ID."""
        values = (value for kind, _, value in self.wal.read() if kind == WAL_METADATA)
        return {hashlib.sha256(it).digest()[:16]: it for it in values if it.startswith(b"KVDL")}

    def save(self, target):
        # The lock and the disk reserve contain no data, and a node recreates them.
        for path in self.data_dir.rglob("*"):
            if path.is_file() and path.name not in ("LOCK", "reserve", "reserve-start"):
                compress(path, target / f"{path.relative_to(self.data_dir)}.zst")


class Cluster:
    def __init__(self, directory: Path):
        self.directory = directory
        self.nodes, self.writes, self.weights = [], [], {}
        self.level = 0

    def start_node(self, program, env):
        self.nodes.append(Node(self.directory, len(self.nodes) + 1))
        self.nodes[-1].start(program, env)
        self.weights[self.nodes[-1].name] = 1
        return self.nodes[-1]

    def running(self):
        return [node for node in self.nodes if node.process]

    def wait_until_up(self, group):
        """Waits until the nodes in `group` consider exactly each other to be up."""

        def names_up(node):
            return {it.name for it in node.view().nodes if it.state == admin.NODE_STATE_UP}

        names = {node.name for node in group}
        wait_for(f"{names} to be up", lambda: all(names_up(node) == names for node in group))

    def drop_packets(self, senders, receivers, condition=""):
        sets = ["{" + ", ".join(node.ip for node in nodes) + "}" for nodes in (senders, receivers)]
        script = f"""table inet kvd {{
            chain input {{
                type filter hook input priority 0
                ip saddr {sets[0]} ip daddr {sets[1]} {condition} drop
            }}
        }}"""
        subprocess.run(["nft", "-f", "-"], input=script, text=True, check=True)

    def split(self, left, right):
        self.drop_packets(left, right)
        self.drop_packets(right, left)
        self.wait_until_up(left)
        self.wait_until_up(right)

    def apply(self, via, force=(), **change):
        changes = [admin.Change(**change)]
        plan = via.admin.MakePlan(admin.MakePlanRequest(changes=changes), timeout=30)
        request = admin.ApplyPlanRequest(changes=changes, digest=plan.digest, force=force)
        op = via.admin.ApplyPlan(request, timeout=30)
        if "set" in change:
            self.weights[change["set"].node] = change["set"].weight
        return op

    def locate(self, via, keyspace, key):
        request = admin.LocateRequest(keyspace=keyspace, key=key.encode())
        preference = via.admin.Locate(request, timeout=10).preference
        return [self.nodes[int(it.node[1:]) - 1] for it in preference if not it.fallback]

    def put(self, via, keyspace, key, value, repeat=1, replaces=True, **options):
        entry = {"op": "put", "value": value, "repeat": repeat, "replaces": replaces}
        context = self.find_context(keyspace, key) if replaces else b""
        request = kv.PutRequest(value=value.encode() * repeat, context=context)
        return self.write(via.kv.Put, request, keyspace, key, entry, **options)

    def delete(self, via, keyspace, key):
        request = kv.DeleteRequest(context=self.find_context(keyspace, key))
        return self.write(via.kv.Delete, request, keyspace, key, {"op": "delete"})

    def add(self, via, keyspace, key, by):
        return self.write(via.kv.Add, kv.AddRequest(by=by), keyspace, key, {"op": "add", "by": by})

    def find_context(self, keyspace, key):
        earlier = (it for it in self.writes[::-1] if (it["keyspace"], it["key"]) == (keyspace, key))
        return base64.b64decode(next(earlier, {"context": ""})["context"])

    def write(self, call, request, keyspace, key, entry, must_fail=False):
        """Sends one write. Any unexpected outcome aborts the recording."""
        request.keyspace, request.key = keyspace, key.encode()
        request.timeout_ms = 1000 if must_fail else 10_000
        # The first request of a new client
        request.request_id = os.urandom(8) + (1).to_bytes(8, "big")
        try:
            reply = call(request, timeout=30)
        except grpc.RpcError as error:
            if not must_fail:
                raise
            print(f"  {key}: {error.details()}")
            reply = None
        assert (reply is None) == must_fail, f"{key} was acknowledged"
        self.writes.append(
            {"keyspace": keyspace, "key": key, **entry}
            | {"outcome": "unknown" if must_fail else "acknowledged", "level": self.level}
            | {"request_id": request.request_id.hex()}
            | {"context": base64.b64encode(reply.context if reply else b"").decode()}
        )
        return reply

    def kill(self):
        for node in self.nodes:
            node.stop()

    def save_responses(self, target):
        (target / "writes.jsonl").write_text("".join(json.dumps(it) + "\n" for it in self.writes))
        (target / "weights.json").write_text(json.dumps(self.weights) + "\n")
