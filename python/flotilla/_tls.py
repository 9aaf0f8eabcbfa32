"""The TLS configuration, which follows its files."""

import os
import ssl

from ._errors import InvalidArgument
from ._runtime import log

Path = str | os.PathLike[str]


class TLS:
    """Provides the context for each new connection."""

    def __init__(
        self, context: ssl.SSLContext | None, ca: Path | None, cert: Path | None, key: Path | None
    ) -> None:
        # A daemon may change its directory.
        self._files = [None if path is None else os.path.abspath(path) for path in (ca, cert, key)]
        if context is not None and any(self._files):
            raise InvalidArgument("give either ssl_context, or ca_file, cert_file and key_file")
        self._loaded = (self._stamps(), context or self._load())

    def context(self) -> ssl.SSLContext:
        try:
            if (stamps := self._stamps()) != self._loaded[0]:
                self._loaded = (stamps, self._load())
                log.info("read the replaced certificate files")
        except OSError as error:  # they may be half replaced
            log.warning("cannot read the certificate files, so the previous ones stay: %s", error)
        return self._loaded[1]

    def _stamps(self) -> list[tuple[int, int, int, int]]:
        files = map(os.stat, filter(None, self._files))
        return [(s.st_ino, s.st_size, s.st_mtime_ns, s.st_ctime_ns) for s in files]

    def _load(self) -> ssl.SSLContext:
        ca, cert, key = self._files
        context = ssl.create_default_context(cafile=ca)
        if cert is not None:
            context.load_cert_chain(cert, key)
        return context
