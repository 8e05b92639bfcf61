"""Records the samples. See README.md for the method."""

import argparse
import itertools
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster import Cluster, admin, compress, kv, wait_for

COMMITS = {
    1: "a7c904f",
    2: "6581be9",
    9: "d7f99761",
    10: "e236d8dc",
    11: "61de8400",
    12: "5f773f9a",
}
SLOPPY = ["default", "single", "newest"]
BASE_KEYS = 12


def make_keyspace(name, n=3, **options):
    quorums = {"n": n, "r": n // 2 + 1, "w": n // 2 + 1}
    return admin.Keyspace(name=name, **quorums | options)


class Scenario(Cluster):
    """The steps that the samples are composed of. Each step checks the state that it claims."""

    def __init__(self, directory, releases):
        super().__init__(directory)
        self.releases, self.rounds = releases, 0
        self.keyspaces, self.final_checks = ["default"], []

    def choose_build(self, level, pinned):
        env = {"KVD_PROTOCOL_LEVEL_MAX": str(level)} if pinned else {}
        return self.releases / COMMITS[12 if pinned else level] / "kvd", env

    def create(self, count, level, pinned=False, **env):
        program, pin = self.choose_build(level, pinned)
        self.build, self.level = (program, pin | env), level
        nodes = [self.start_node(*self.build) for _ in range(count)]
        members = [admin.NewMember(name=node.name, address=node.address) for node in nodes]
        nodes[0].admin.InitCluster(admin.InitClusterRequest(name="sample", members=members))
        self.wait_until_up(nodes)
        self.wait_for_level()
        n = min(count, 3)
        keyspaces = [make_keyspace("strict", n, mode="MODE_STRICT"), make_keyspace("single", 1)]
        if level >= 2:
            keyspaces.append(make_keyspace("newest", n, conflicts="CONFLICTS_NEWEST"))
            keyspaces.append(make_keyspace("registers", n, mode="MODE_LINEARIZABLE"))
        for keyspace in keyspaces:
            nodes[0].admin.CreateKeyspace(admin.CreateKeyspaceRequest(keyspace=keyspace))
            self.keyspaces.append(keyspace.name)
            wait_for("the keyspace", self.is_settled)
        for keyspace, number in itertools.product(self.keyspaces, range(BASE_KEYS)):
            self.put(nodes[number % count], keyspace, f"base-{number}", f"<{number}>", repeat=300)
        for via, keyspace in itertools.product(nodes[:2], ["default", "strict"]):
            self.put(via, keyspace, "siblings", f"from {via.name}", replaces=False)
        self.write_round("first")
        return nodes

    def is_settled(self):
        views = [node.view() for node in self.nodes]
        return all(not view.ops and view.layout == views[0].layout for view in views)

    def wait_for_level(self):
        # The first two releases do not report a level.
        expected = {self.level, 0} if self.level <= 2 else {self.level}
        for node in self.running():
            wait_for("the level", lambda node=node: node.view().protocol_level in expected)

    def write_round(self, name, nodes=None, keyspaces=None):
        """Writes new keys, overwrites and deletes one older key, and increments counters."""
        nodes, number = nodes or self.running(), 2 * self.rounds
        self.rounds += 1
        via = itertools.cycle(nodes)
        for keyspace in filter((keyspaces or self.keyspaces).__contains__, self.keyspaces):
            self.put(next(via), keyspace, f"{name}-value", "old")
            self.put(next(via), keyspace, f"{name}-value", "new")
            self.put(next(via), keyspace, f"{name}-deleted", "deleted")
            self.delete(next(via), keyspace, f"{name}-deleted")
            self.put(next(via), keyspace, f"base-{number}", name)
            self.delete(next(via), keyspace, f"base-{number + 1}")
            if self.level >= 2 and keyspace in ("default", "registers"):
                for by, node in enumerate(nodes, 10):
                    self.add(node, keyspace, f"{name}-counter", by)
                    self.add(node, keyspace, "counter", by)

    def check_integer_siblings(self):
        request = kv.GetRequest(keyspace="default", key=b"first-counter", r=3)
        siblings = self.nodes[0].kv.Get(request).siblings
        assert len(siblings) > 1 and all(it.value.isdigit() for it in siblings), siblings

    def upgrade(self, level, down=None, pinned=False):
        """Performs a rolling upgrade. The node `down` is upgraded first, and then killed."""
        self.build = self.choose_build(level, pinned)
        for node in sorted(self.nodes, key=lambda it: it is not down):
            node.stop(signal.SIGTERM)
            node.start(*self.build)
            self.wait_until_up(self.running())
            if node is down:

                def is_announced(via):
                    members = via.view().nodes
                    return any(
                        it.name == down.name and it.protocol_level == level for it in members
                    )

                wait_for("the announcement", lambda: all(map(is_announced, self.nodes)))
                down.stop()
        self.level = level
        self.wait_for_level()

    def join_halfway(self):
        """Adds a node, and pauses the operation when the node has some of its copies."""
        via, node = self.nodes[0], self.start_node(*self.build)

        def control(action, **fields):
            return via.admin.Ops(admin.OpsRequest(action=action, **fields)).ops

        def measure_progress():
            (status,) = control("OPS_ACTION_LIST", op=op.id)
            return status.copies_done / max(status.copies_total, 1)

        def check():
            assert all(len(it.read_history().layout_ids) > 1 for it in self.nodes)
            assert node.read_history().marks

        control("OPS_ACTION_THROTTLE", bytes_per_second=4096)
        op = self.apply(via, add=admin.NewMember(name=node.name, address=node.address))
        wait_for("the join to progress", lambda: measure_progress() > 0.2)
        control("OPS_ACTION_PAUSE")
        self.wait_until_up(self.nodes)
        self.write_round("joining")
        print(f"  the join is paused at {measure_progress():.0%}")
        assert measure_progress() < 0.9
        self.final_checks.append(check)

    def write_during_outage(self, down):
        """Kills a node, and leaves hints for it, some of which are the only copy of a write."""
        down.stop()
        self.wait_until_up(self.running())
        self.write_round("outage", keyspaces=SLOPPY if self.is_moving() else None)
        via = self.running()[0]
        names = (f"hinted-{number}" for number in itertools.count())
        owned = (key for key in names if self.locate(via, "single", key) == [down])
        keys = list(itertools.islice(owned, 4))
        for key in keys:
            quorum = self.put(via, "single", key, "only in a hint").quorum
            assert down.name not in quorum.replied
        hints = via.admin.Hints(admin.HintsRequest(action="HINT_ACTION_LIST", target=down.name))
        assert any(it.hints for it in hints.nodes), hints

        def check():
            assert not any(down.read_records(key) for key in keys)
            # During a join, a key can also have a replica in the previous layout.
            copies = [sum(bool(node.read_records(key)) for node in self.nodes) for key in keys]
            assert min(copies) == 1, copies

        self.final_checks.append(check)

    def is_moving(self):
        return bool(self.running()[0].view().ops)

    def diverge(self):
        """Changes the layout and writes on both sides of a network partition."""
        sides = {"left": self.nodes[:2], "right": self.nodes[2:]}
        self.split(*sides.values())
        for weight, (name, side) in enumerate(sides.items(), 2):
            self.apply(side[0], ["minority"], create_keyspace=make_keyspace(name))
            wait_for("the layout", lambda it=side: it[0].view().layout == it[1].view().layout)
            self.keyspaces.append(name)
            self.write_round(name, side, [*SLOPPY, name])
            self.put(side[0], "default", "both-sides", name, replaces=False)
            # This is last, because 0.1.0 rejects many of this side's writes once copies move.
            self.apply(side[0], ["minority"], set=admin.SetNode(node=side[0].name, weight=weight))

        def check():
            left, right = (set(side[0].read_history().layout_ids) for side in sides.values())
            assert left - right and right - left

        self.final_checks.append(check)

    def abandon_attempt(self):
        """Leaves an abandoned attempt of a put on a dead node, and deletes the put's retry."""
        key = "retried"
        first, *others = replicas = self.locate(self.nodes[0], "default", key)
        (via,) = (node for node in self.nodes if node not in replicas)
        self.drop_packets([first], [via, *others])
        self.put(via, "default", key, "abandoned attempt")
        request_id = bytes.fromhex(self.writes[-1]["request_id"])
        first.stop()
        self.delete(via, "default", key)

        def check():
            assert b"abandoned attempt" in first.read_records(key)[-1]
            # Only a retry record keeps the ID of a put whose value has been deleted.
            for tombstone in (node.read_records(key)[-1] for node in others):
                assert request_id in tombstone and b"abandoned attempt" not in tombstone

        self.final_checks.append(check)
        return first

    def leave_undecided_value(self, nodes):
        """Lets only the proposer accept a value. The links do not recover, so this step is last."""

        def has_quorum(key):
            request = kv.GetRequest(keyspace="registers", key=key.encode())
            return not nodes[0].kv.Get.future(request).exception()

        key = next(filter(has_quorum, (f"undecided-{number}" for number in range(100))))
        self.put(nodes[0], "registers", key, "decided")
        proposer = next(it for it in self.locate(nodes[0], "registers", key) if it in nodes)
        # Promises pass, but an accept request with this value does not.
        self.drop_packets(nodes, nodes, "meta length > 8000")
        self.put(proposer, "registers", key, "<undecided>", repeat=2000, must_fail=True)

        def check():
            records = {node: b"".join(node.read_records(key)) for node in self.nodes}
            assert [node for node in records if b"<undecided>" in records[node]] == [proposer]

        self.final_checks.append(check)

    def wait_for_marker(self):
        """Waits for the first ordered layout, which cannot settle while a member is down."""

        def has_unsettled_marker(node):
            # Here, only an ordered layout needs version 10 of the encoding.
            ordered = {key for key, layout in node.read_layouts().items() if layout[4] >= 10}
            return len({it in ordered for it in node.read_history().layout_ids}) == 2

        def check():
            assert all(map(has_unsettled_marker, nodes))

        nodes = self.running()
        wait_for("the marker", lambda: all(map(has_unsettled_marker, nodes)))
        self.final_checks.append(check)

    def leave_pending_vote(self):
        """Lets only the proposer accept a layout, and kills the cluster before it recovers."""
        proposer, *others = self.nodes
        request = admin.CreateKeyspaceRequest(keyspace=make_keyspace("proposed"))
        votes = proposer.read_metadata("votes")
        # The prepare requests wait in the sockets of the frozen nodes, and nothing follows them.
        for node in others:
            node.process.send_signal(signal.SIGSTOP)
        call = proposer.admin.CreateKeyspace.future(request)
        wait_for("the promise", lambda: proposer.read_metadata("votes") != votes)
        self.drop_packets([proposer], others)
        for node in others:
            node.process.send_signal(signal.SIGCONT)
        wait_for("the vote", lambda: b"proposed" in proposer.read_metadata("votes"))
        self.kill()
        assert call.exception()
        assert b"proposed" in proposer.read_metadata("votes")
        assert not any(b"proposed" in node.read_metadata("votes") for node in others)
        assert not any(
            b"proposed" in it for node in self.nodes for it in node.read_layouts().values()
        )

    def change_provisionally(self):
        """Creates a keyspace on an isolated node, while the majority decides another change."""
        *majority, isolated = self.nodes
        self.split(majority, [isolated])
        keyspace = make_keyspace("provisional", r=1, w=1)
        assert self.apply(isolated, ["minority"], create_keyspace=keyspace).provisional
        self.keyspaces.append("provisional")
        self.write_round("isolated", [isolated], ["provisional"])
        self.apply(majority[0], set=admin.SetNode(node="n1", weight=2))
        self.write_round("majority", majority, ["default", "strict", "newest", "registers"])

        def check():
            assert [node for node in self.nodes if node.read_history().provisional] == [isolated]

        self.final_checks.append(check)

    def stop_in_sync(self):
        """Stops every node cleanly, once each holds all copies of the keyspaces with N=3."""
        for keyspace, key in {(it["keyspace"], it["key"]) for it in self.writes}:

            def is_in_sync(keyspace=keyspace, key=key):
                copies = [node.read_copy(keyspace, key) for node in self.nodes]
                return all(it == copies[0] for it in copies)

            if keyspace != "single":
                wait_for(f"the copies of {keyspace}/{key}", is_in_sync)
        for node in self.nodes:
            node.stop(signal.SIGTERM)


def level_1_join(it):
    nodes = it.create(3, level=1)
    it.join_halfway()
    it.write_during_outage(nodes[1])


def level_1_partition(it):
    it.create(4, level=1)
    it.diverge()


def level_2_stopped(it):
    it.create(3, level=2)
    it.check_integer_siblings()
    it.stop_in_sync()


def level_2_join(it):
    it.create(3, level=2)
    it.join_halfway()
    it.leave_undecided_value(it.nodes)


def level_2_partition(it):
    it.create(4, level=2)
    it.check_integer_siblings()
    it.diverge()
    it.leave_undecided_value(it.nodes[:2])


def level_9_retries(it, pinned=False):
    it.create(4, level=2)
    it.check_integer_siblings()
    it.upgrade(9, pinned=pinned)
    it.write_round("upgraded")
    it.write_during_outage(it.abandon_attempt())
    it.leave_undecided_value(it.running())


def level_10_marker(it):
    nodes = it.create(3, level=9)
    it.join_halfway()
    it.upgrade(10, down=nodes[2])
    it.wait_for_marker()
    it.write_during_outage(nodes[2])


def level_11_vote(it):
    it.create(3, level=11)
    it.leave_pending_vote()


def level_12_marker(it):
    nodes = it.create(3, level=9, pinned=True)
    it.join_halfway()
    it.upgrade(12, down=nodes[2])
    it.wait_for_marker()
    it.write_during_outage(nodes[2])


def pinned_2_outage(it):
    nodes = it.create(4, level=2, pinned=True)
    it.check_integer_siblings()
    it.write_during_outage(nodes[3])
    it.leave_undecided_value(it.running())


def pinned_9_partition(it):
    it.create(4, level=9, pinned=True)
    it.diverge()


def pinned_9_retries(it):
    level_9_retries(it, pinned=True)


def pinned_11_vote(it):
    it.create(3, level=11, pinned=True)
    it.leave_pending_vote()


def pinned_11_provisional(it):
    it.create(3, level=11, pinned=True)
    it.change_provisionally()


def level_12(it):
    (node,) = it.create(1, level=12, KVD_REDIS_LISTEN="127.0.0.2:6379")
    tools = it.releases / COMMITS[12]
    env = {"HOME": it.directory, "KVCTL_ENDPOINTS": node.address, "TERM": "xterm"}

    def kvctl(command):
        return subprocess.check_output(
            [tools / "kvctl", *command.split()], env=env, cwd=it.directory
        )

    kvctl("cluster set --out-after 45m --yes")
    kvctl("keyspaces create collections --n 1 --mode linearizable")
    kvctl("redis map 4 collections --concurrent-keys --yes")
    with socket.create_connection((node.ip, 6379)) as redis, redis.makefile("rb") as replies:
        redis.sendall(
            b"SELECT 4\r\nHSET hash field 7\r\nSADD set member\r\nZADD zset 1.5 member\r\n"
        )
        assert [replies.readline() for _ in range(4)] == [b"+OK\r\n", *[b":1\r\n"] * 3]
    # The first round is now in the database, and the second will be only in the WAL.
    node.stop(signal.SIGTERM)
    node.start(*it.build)
    it.write_round("logged")
    kvctl("backup create backup")
    (it.directory / "dump.jsonl").write_bytes(kvctl("dump"))
    recording = it.directory / "session.kvtop"
    command = f"stty cols 120 rows 36; exec {tools / 'kvtop'} --record {recording}"
    with subprocess.Popen(
        ["script", "--quiet", "--command", command, os.devnull],
        env=env | {"PATH": os.defpath},
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
    ) as kvtop:
        wait_for("the recording", lambda: recording.exists() and recording.stat().st_size > 10_000)
        kvtop.communicate(b"q")


SCENARIOS = [
    *(level_1_join, level_1_partition, level_2_stopped, level_2_partition, level_9_retries),
    *(level_10_marker, level_11_vote, level_12_marker),
    *(level_2_join, pinned_9_retries, pinned_11_vote),
    *(pinned_2_outage, pinned_9_partition, pinned_11_provisional, level_12),
]


def record(scenario, releases, target):
    directory = Path(tempfile.mkdtemp(prefix="kvd-sample-"))
    print(f"recording {target.name} in {directory}", flush=True)
    it = Scenario(directory, releases)
    try:
        scenario(it)
    finally:
        it.kill()
    for check in it.final_checks:
        check()
    for node in it.nodes:
        node.save(target / node.name)
    if scenario is level_12:
        shutil.copytree(directory / "backup", target / "backup")
        shutil.copy(directory / "dump.jsonl", target)
        compress(directory / "session.kvtop", target / "session.kvtop.zst")
    it.save_responses(target)
    shutil.rmtree(directory)


def main():
    scenarios = {it.__name__.replace("_", "-"): it for it in SCENARIOS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("releases", type=Path, help="directory that contains COMMIT/kvd")
    parser.add_argument("sample", choices=scenarios)
    parser.add_argument("target", type=Path, help="directory to create for the sample")
    args = parser.parse_args()
    if args.target.exists():
        parser.error(f"{args.target} already exists, and a sample must never be modified")
    # The nodes use fixed ports and the faults are firewall rules, so both need their own network.
    if "KVD_RECORDER_IS_ISOLATED" not in os.environ:
        env = os.environ | {"KVD_RECORDER_IS_ISOLATED": "1"}
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], env)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    record(scenarios[args.sample], args.releases.resolve(), args.target)


if __name__ == "__main__":
    main()
