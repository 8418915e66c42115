"""Debian's Ceph on loopback: one monitor, one disk in memory, and the S3 gateway."""

import os
import shutil
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.s3_servers import ACCESS_KEY, SECRET_KEY, S3Server, free_ports

START_SECONDS = 180

CONFIG = """\
[global]
fsid = {cluster}
mon host = v2:127.0.0.1:{monitor}
public addr = 127.0.0.1
cluster addr = 127.0.0.1
ms bind msgr1 = false
auth cluster required = none
auth service required = none
auth client required = none
osd pool default size = 1
osd pool default min size = 1
osd pool default pg num = 4
osd pool default pgp num = 4
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
mon allow pool size one = true
mon data avail crit = 1
run dir = {folder}
crash dir = {folder}
admin socket = {folder}/$name.asok
log file = {folder}/$name.log
mon cluster log file = {folder}/cluster.log
ms mon client mode = crc
[mon]
mon data = {folder}/mon
[osd]
osd data = {folder}/osd
osd objectstore = memstore
osd op num shards = 1
[client.rgw]
rgw frontends = beast endpoint=127.0.0.1:{gateway}
rgw data = {folder}/rgw
rgw thread pool size = 32
"""


@contextmanager
def run_ceph() -> Iterator[S3Server]:
    """Run Ceph. Without it the test fails, since `make test-heavy` promises to try it."""
    if not all(map(shutil.which, ("ceph-mon", "ceph-osd", "radosgw"))):
        pytest.fail(
            "Ceph is missing: apt install --no-install-recommends ceph-mon ceph-osd radosgw"
        )
    with ExitStack() as stack:
        # Not pytest's folder, whose path may be too long for a socket.
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="buquet-ceph-")))
        (monitor, gateway), cluster, disk = free_ports(2), uuid.uuid4(), uuid.uuid4()
        config = CONFIG.format(cluster=cluster, monitor=monitor, gateway=gateway, folder=folder)
        (folder / "ceph.conf").write_text(config)
        for name in ("mon", "osd", "rgw"):
            (folder / name).mkdir()
        options = {"cwd": folder, "env": os.environ | {"CEPH_CONF": str(folder / "ceph.conf")}}

        def run(command: str) -> None:
            subprocess.run(command.split(), check=True, timeout=START_SECONDS, **options)

        def start(command: str) -> subprocess.Popen[bytes]:
            process = stack.enter_context(subprocess.Popen(command.split(), **options))
            stack.callback(process.kill)
            return process

        run(f"monmaptool --create --addv a [v2:127.0.0.1:{monitor}] --fsid {cluster} monmap")
        run("ceph-mon --mkfs -i a --monmap monmap")
        start("ceph-mon -f -i a")
        run(f"ceph osd new {disk}")
        run(f"ceph-osd -i 0 --mkfs --osd-uuid {disk}")
        start("ceph-osd -f -i 0")
        run(  # this waits for the disk
            "radosgw-admin user create --uid tests --display-name tests "
            f"--access-key {ACCESS_KEY} --secret-key {SECRET_KEY}"
        )
        process, server = start("radosgw -f -n client.rgw"), S3Server(f"http://127.0.0.1:{gateway}")
        for _ in range(START_SECONDS):
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(timeout=1)
            if server.make_bucket():
                yield server
                return
        pytest.fail("Ceph's gateway did not start.")
