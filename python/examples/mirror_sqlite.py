"""Mirrors keys into SQLite, exactly once, from a backup.

    python3 mirror_sqlite.py mirror.db flotilla backup changes --prefix account/ --follow

The keys and the position are committed together, so either process can be killed at any time, and
readers of the database see whole transactions. To start again, delete the row of the position.
"""

import base64
import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from typing import Any

SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS keys (key BLOB PRIMARY KEY, value BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS feed (id INTEGER PRIMARY KEY, position TEXT NOT NULL);
"""


def field(line: dict[str, Any], name: str) -> bytes:
    return str(line[name]).encode() if name in line else base64.b64decode(line[f"{name}_b64"])


def apply(db: sqlite3.Connection, line: dict[str, Any]) -> None:
    if "position" in line:
        db.execute("REPLACE INTO feed VALUES (1, ?)", [line["position"]])
        db.commit()
    elif line.get("reset"):
        db.execute("DELETE FROM keys")
    elif line.get("deleted"):
        db.execute("DELETE FROM keys WHERE key = ?", [field(line, "key")])
    else:
        db.execute("REPLACE INTO keys VALUES (?, ?)", [field(line, "key"), field(line, "value")])


def mirror(path: str, command: list[str]) -> int:
    with closing(sqlite3.connect(path)) as db:  # closing discards what follows the last position
        db.executescript(SCHEMA)
        stored = db.execute("SELECT position FROM feed").fetchone()
        start = ["--after", stored[0]] if stored else ["--first-copy"]
        with subprocess.Popen([*command, *start], stdout=subprocess.PIPE) as feed:
            for text in feed.stdout or ():
                if text.endswith(b"\n"):  # a killed feed may end inside a line
                    apply(db, json.loads(text))
        return feed.returncode


if __name__ == "__main__":
    sys.exit(mirror(sys.argv[1], sys.argv[2:]) if len(sys.argv) > 2 else __doc__)
