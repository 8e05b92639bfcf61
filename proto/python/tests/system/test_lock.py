"""Mutual exclusion, fencing tokens, renewal and loss."""

from concurrent.futures import ThreadPoolExecutor

import kvd
from cluster import EU, WAIT_S, ClusterTest, eventually
from relay import Relay


class LockTest(ClusterTest):
    def test_holders_exclude_each_other_and_get_increasing_tokens(self):
        events = []

        def contend(seed):
            client = self.connect(seed, "locks")
            for _ in range(3):
                with client.lock("contended", ttl=600, wait=WAIT_S) as lock:
                    events.append(lock.token)
                    client.update("total", lambda values: str(sum(map(int, values)) + 1))
                    events.append(lock.token)

        with ThreadPoolExecutor(len(EU)) as executor:
            list(executor.map(contend, EU))
        self.assertEqual(events, sorted(events))
        self.assertEqual(len(set(events)), 3 * len(EU))

    def test_lock_is_renewed_until_its_holder_is_cut_off(self):
        observer = self.connect(keyspace="locks")

        def expiry():
            return observer.read("leader").siblings[0].expires_at_ms

        with Relay(EU[0]) as relay, self.assertLogs("kvd", "WARNING"):
            lock = self.connect(relay.address, "locks", direct=False).lock("leader", ttl=3)
            lock.acquire()
            first_token, first_expiry = lock.token, expiry()
            eventually(lambda: expiry() > first_expiry + 1500)
            self.assertEqual((lock.held, lock.token), (True, first_token))
            self.assertRaises(kvd.LockTimeout, observer.lock("leader", wait=0.1).__enter__)
            relay.is_cut = True
            with observer.lock("leader", ttl=600, wait=WAIT_S) as successor:
                self.assertFalse(lock.held)
                self.assertTrue(lock.lost.wait(WAIT_S))
                self.assertGreater(successor.token, first_token)
                relay.is_cut = False
                self.assertRaises(kvd.LockLost, lock.release)

    def test_overwritten_lock_is_lost_and_does_not_delete_the_new_value(self):
        client = self.connect(keyspace="locks")
        with self.assertRaises(kvd.LockLost), client.lock("stolen", ttl=600):
            client.put("stolen", "operator")
        self.assertEqual(client.get("stolen"), b"operator")
