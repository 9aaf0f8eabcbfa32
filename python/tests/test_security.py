import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from helpers import BIN, FIRST_PORT, Cluster, Connect, Relay

import flotilla


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with closing(Cluster(1, FIRST_PORT + 50, secure=True)) as cluster:
        yield cluster


def admin_files(certs: Path) -> dict[str, Path]:
    names = {"ca_file": "ca.crt", "cert_file": "client.root.crt", "key_file": "client.root.key"}
    return {option: certs / name for option, name in names.items()}


def test_certificates_and_tokens(connect: Connect, cluster: Cluster) -> None:
    ca, node = cluster.dir / "certs/ca.crt", ["--endpoints", cluster.native[0]]
    cluster.run("access", "grant", "ann", "read,write", "ann/", *node)
    token = cluster.run("access", "token", "ann", *node)
    connect(cluster.api, **admin_files(ca.parent)).put("secret", bytes(1 << 20))
    ann = connect(cluster.api, ssl_context=ssl.create_default_context(cafile=ca), token=token)
    with ann.watch("ann/") as watch:
        assert ann.put("ann/k", "1") == next(watch).events[0].version
    with ann.lock("ann/lock"), pytest.raises(flotilla.PermissionDenied):
        ann.get("secret")
    for ca_file, sent in ((ca, ""), (None, token), (None, "")):
        with pytest.raises(flotilla.Unauthenticated):
            connect(cluster.api, ca_file=ca_file, token=sent).get("ann/k")


def test_a_refused_certificate_can_be_replaced(
    connect: Connect, cluster: Cluster, tmp_path: Path
) -> None:
    for what in (["create-ca"], ["client", "root"]):
        subprocess.run([BIN / "flotilla", "cert", *what, "--certs", tmp_path], check=True)
    shutil.copy(cluster.dir / "certs/ca.crt", tmp_path)
    db = connect(cluster.api, **admin_files(tmp_path))
    for path in admin_files(cluster.dir / "certs").values():
        with pytest.raises(flotilla.Unauthenticated, match="certificate"):
            db.put("k", "v")
        shutil.copy(path, tmp_path)
    db.put("k", "v")


def test_an_endpoint_whose_handshake_fails_is_avoided(
    connect: Connect, cluster: Cluster, relay: Relay
) -> None:
    files = admin_files(cluster.dir / "certs")
    relay.reply = b"HTTP/1.1 400 No\r\n\r\n"
    connect([relay.address, *cluster.api], **files).put("k", "v")
    with pytest.raises(flotilla.Unavailable, match="no TLS"):
        connect(relay.address, **files).get("k")
    assert relay.connections < 10
