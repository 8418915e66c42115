"""Test a bucket with your own credentials: conformance, races, latencies and a short soak.

    make test-bucket URL=s3://my-bucket/prefix

The trial runs in a process group of its own. This process writes nothing, so after any end it can
kill that group, and then remove a prefix that nobody writes to any more.
"""

import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import cast

from buquet import BuquetError, ConfigurationError
from buquet.process.exits import DONE, FAILED, STORE_UNUSABLE, USAGE_ERROR
from buquet.store.location import open_store, parse_url
from buquet.store.names import url_of
from buquet.store.s3 import S3Store
from scripts.bench.s3_site import dollars
from scripts.soak import REPO
from scripts.try_bucket.cleanup import remove_all
from scripts.try_bucket.result import Result, say

EXAMPLE = "make test-bucket URL=s3://my-bucket/prefix"

REQUESTS = Counter(put=2500, get=3000, list=500)
"""About how many a run sends, apart from deletes, which are free."""

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Supervisor:
    """Runs the trial. From its creation on, a signal ends the trial and not this process."""

    def __init__(self) -> None:
        self.signal = 0
        self._trial: subprocess.Popen[bytes] | None = None
        for number in SIGNALS:
            signal.signal(number, self._stop)

    def run(self, url: str) -> Result | None:
        """Return what the trial found; None if it did not finish."""
        with tempfile.TemporaryDirectory(prefix="buquet-bucket-") as folder:
            path = Path(folder, "result.json")
            self._trial = subprocess.Popen(
                [sys.executable, "-m", "scripts.try_bucket.trial", path],
                cwd=REPO,
                env=environment(url),
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
            try:
                if not self.signal:
                    self._trial.wait()
            finally:
                self._kill()
                trial, self._trial = self._trial, None
                trial.wait()
            is_done = trial.returncode == 0
            return Result(**json.loads(path.read_text("utf-8"))) if is_done else None

    def _stop(self, number: int, _: object) -> None:
        self.signal = self.signal or number
        self._kill()

    def _kill(self) -> None:
        if self._trial is not None:
            with suppress(ProcessLookupError, PermissionError):  # macOS's word for an empty group
                os.killpg(self._trial.pid, signal.SIGKILL)


def environment(url: str) -> dict[str, str]:
    """Keep the user's credentials and endpoint, but not the settings of their own queue."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if name == "BUQUET_ENDPOINT_URL" or not name.startswith("BUQUET_")
    }
    return kept | {"BUQUET_URL": url, "PYTHONOPTIMIZE": ""}  # the conformance tests assert


def fresh_store(url: str) -> S3Store:
    """Open a store under a random prefix below the URL. This sends no request."""
    if not url:
        raise ConfigurationError(f"No bucket specified. Name one: {EXAMPLE}")
    if not url.startswith("s3://"):
        raise ConfigurationError(f"URL must begin with s3://, as in: {EXAMPLE}")
    place = parse_url(url)
    prefix = f"{place.prefix.strip('/')}/buquet-test-{secrets.token_hex(8)}"
    return cast(S3Store, open_store(bucket=place.name, prefix=prefix))


def main(url: str) -> int:
    """Test the bucket; return the exit code."""
    try:
        store = fresh_store(url)
        say(
            f"This takes a few minutes and about {REQUESTS.total():,} requests: "
            f"${dollars(REQUESTS):.2f} at AWS's list prices."
        )
        say(f"It works under {url_of(store)}/ and removes that at the end, or after Ctrl-C.")
        store.list("", limit=1)
    except BuquetError as error:
        print(f"error: {error}", file=sys.stderr)
        return USAGE_ERROR if isinstance(error, ConfigurationError) else STORE_UNUSABLE
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    supervisor = Supervisor()
    result = supervisor.run(url_of(store))
    is_clean = remove_all(store)
    if result is None:
        say("No verdict: the test " + ("was interrupted." if supervisor.signal else "crashed."))
        return 128 + supervisor.signal if supervisor.signal else FAILED
    say(f"\n{result.summary()}")
    return DONE if is_clean and not result.failures else FAILED


if __name__ == "__main__":
    sys.exit(main(" ".join(sys.argv[1:])))
