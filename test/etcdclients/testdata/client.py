# usage: python3 client.py ENDPOINT BASE. Prints each python3-etcd3 call and its result.
# The store starts at revision BASE + 1.
import io
import itertools
import os
import sys

import etcd3
import grpc

host, port = sys.argv[1].split(":")
B = int(sys.argv[2])
sys.stdout.reconfigure(line_buffering=True)
c = etcd3.client(host, int(port), timeout=20)
t = c.transactions


def plain(x):
    """Returns x without addresses of objects."""
    if isinstance(x, etcd3.client.__globals__["KVMetadata"]):
        return x.key, x.create_revision, x.mod_revision, x.version, x.lease_id, x.response_header.revision
    if isinstance(x, etcd3.events.Event):
        return type(x).__name__, x.key, x.value, x.mod_revision, x.prev_value
    if isinstance(x, (list, tuple)) or hasattr(x, "__next__"):
        return [plain(part) for part in x]
    return str(x)


def watched(count, watch):
    events, cancel = watch
    try:
        return list(itertools.islice(events, count))
    finally:
        cancel()


def locks():
    first, second = c.lock("l", ttl=30), c.lock("l", ttl=30)
    return first.acquire(), second.acquire(timeout=0), first.is_acquired(), first.refresh()[0].TTL, \
        first.release(), second.acquire(), second.release()


def snapshot():
    file = io.BytesIO()
    c.snapshot(file)
    return len(file.getvalue()) % 512  # whole pages plus the checksum


STEPS = """
c.get("a")
c.put("a", "1")
c.put("a", "2", prev_kv=True)
[c.put("p/" + k, v).header.revision for k, v in zip("xyz", "312")]
c.get("a", serializable=True)
c.get_prefix("p/", sort_order="descend", sort_target="value")
c.get_prefix("p/", keys_only=True)
c.get_range("a", "p/y")
c.get_all()
c.put_if_not_exists("a", "3"), c.put_if_not_exists("b", "3")
c.replace("a", "1", "4"), c.replace("a", "2", "4")
c.transaction([t.value("a") == "4", t.version("a") > 1], [t.put("c", "1"), t.get("a"), t.delete("b")], [])
c.transaction([t.mod("a") < B + 2], [], [t.txn([t.create("d") == 0], [t.put("d", "1")], [])])
c.transaction([], [t.put("a", "1"), t.put("a", "2")], [])
c.put("", "1")
c.put("large", "x" * 1600000)
c.delete("c"), c.delete("c")
c.delete("d", prev_kv=True, return_response=True)
watched(3, c.watch("a", start_revision=B + 1, prev_kv=True))
(w := c.watch_prefix("p/"), c.put("p/w", "0"), c.delete_prefix("p/"), watched(5, w))[1:]
c.watch_once("quiet", timeout=0.2)
(lease := c.lease(600, lease_id=7)).id
c.lease(600, lease_id=7)
c.put("leased", "1", lease=lease)
lease.granted_ttl, 590 < lease.remaining_ttl <= 600, list(lease.keys)
lease.refresh()
lease.revoke(), c.get("leased")
lease.refresh(), c.get_lease_info(7)
lease.revoke()
c.put("leased", "1", lease=lease)
(w := c.watch("brief"), c.put("brief", "1", lease=c.lease(1, lease_id=8)), watched(2, w))[2]
locks()
c.compact(B + 5, physical=True)
c.compact(B + 5)
watched(1, c.watch("a", start_revision=B + 2))
c.status().version, c.status().leader.name in [m.name for m in c.members]
{(len(m.peer_urls), len(m.client_urls)) for m in c.members}
[a.alarm_type for a in c.create_alarm()], [a.alarm_type for a in c.list_alarms()]
c.put("a", "full")
[a.alarm_type for a in c.disarm_alarm()], c.list_alarms()
c.put("a", "free")
c.defragment(), type(c.hash())
snapshot()
"""

for step in STEPS.strip().splitlines():
    print("$", step)
    try:
        print(plain(eval(step)))
    except grpc.RpcError as e:
        print(e.code(), e.details())
    except etcd3.exceptions.Etcd3Exception as e:
        print(type(e).__name__, vars(e))
os._exit(0)  # the watch thread sometimes logs an error when its channel closes
