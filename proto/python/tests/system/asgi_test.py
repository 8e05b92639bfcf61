"""The asyncio client under FastAPI and uvicorn. The test kills a node of its cluster."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor

from cluster import NODES, PIDS, ClusterTest, fetch

USERS = [f"user{number}" for number in range(120)]
UVICORN = ["-m", "uvicorn", "--fd={fd}", "--no-access-log", "asgi_app:app"]


class AsgiTest(ClusterTest):
    def test_every_request_is_applied_once_although_the_seed_is_killed(self):
        address = self.start_server(UVICORN)

        def visit(user):
            reply = json.loads(fetch(address, f"/{user}"))
            if reply["visit"] == len(USERS) // 3:
                os.kill(PIDS[NODES[0]], signal.SIGKILL)
            return reply

        with ThreadPoolExecutor(12) as executor:
            replies = list(executor.map(visit, USERS))
        self.assertEqual(sorted(it["visit"] for it in replies), [*range(1, len(USERS) + 1)])
        self.assertEqual({it["threads"] for it in replies}, {1})
        client = self.connect(NODES[1], "locks")
        self.assertEqual([it.value.decode() for it in client.get_many(USERS)], USERS)
        self.assertEqual({it.value for it in client.get_many(f"lock-{it}" for it in USERS)}, {None})
