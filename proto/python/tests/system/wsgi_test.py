"""One client that is shared by the workers of a pre-forking web server."""

import json
from concurrent.futures import ThreadPoolExecutor

from cluster import ClusterTest, eventually, fetch

WORKERS = 4
PATHS = [f"/user{number}" for number in range(40)]
UWSGI = ["-c", "import pyuwsgi; pyuwsgi.run()", "--module=wsgi_app", "--http-socket=fd://{fd}"]
UWSGI += [f"--processes={WORKERS}", "--need-app", "--disable-logging"]
GUNICORN = ["-m", "gunicorn", "--preload", f"--workers={WORKERS}", "--bind=fd://{fd}", "wsgi_app"]


class WsgiTest(ClusterTest):
    def check_workers(self, arguments):
        client = self.connect(keyspace="locks")
        client.put_many({path: path for path in PATHS})
        address, replies = self.start_server(arguments), []

        def reach_all_workers():
            with ThreadPoolExecutor(len(PATHS)) as executor:
                batch = list(executor.map(lambda path: json.loads(fetch(address, path)), PATHS))
            self.assertEqual([reply["value"] for reply in batch], PATHS)
            replies.extend(batch)
            return len({reply["pid"] for reply in replies}) == WORKERS

        eventually(reach_all_workers)
        self.assertEqual(sorted(it["visit"] for it in replies), [*range(1, len(replies) + 1)])
        self.assertEqual(int(client.get("visits")), len(replies))
        return replies[0]

    def test_uwsgi(self):
        self.assertEqual(self.check_workers([*UWSGI, "--master"])["threads_at_fork"], 0)

    def test_uwsgi_with_threads_and_without_a_master(self):
        self.assertEqual(self.check_workers([*UWSGI, "--threads=3"])["threads_at_fork"], 0)

    def test_gunicorn(self):
        self.check_workers(GUNICORN)
