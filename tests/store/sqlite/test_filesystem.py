from pathlib import Path

import pytest

from buquet.store.sqlite import disk
from buquet.store.sqlite.disk import filesystem_of

MOUNTS = r"""
proc /proc proc rw 0 0
/dev/vda / ext4 rw 0 0
server:/export /srv/shared nfs4 rw 0 0
/dev/vdb /srv/shared/local xfs rw 0 0
//server/share /srv/with\040space cifs rw 0 0
/dev/vdc /srv/over ext4 rw 0 0
me@server: /srv/over fuse.sshfs rw 0 0
""".lstrip()


@pytest.fixture(autouse=True)
def _mounts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_text(MOUNTS)
    monkeypatch.setattr(disk, "MOUNTS", mounts)


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/home/me", "ext4"),
        ("/srv/shared/queue", "nfs4"),
        ("/srv/shared", "nfs4"),
        ("/srv/shared-not", "ext4"),
        ("/srv/shared/local/queue", "xfs"),
        ("/srv/with space/queue", "cifs"),
        ("/srv/over", "fuse.sshfs"),
    ],
)
@pytest.mark.no_wine
def test_filesystem_type_comes_from_nearest_mount(path: str, kind: str) -> None:
    assert filesystem_of(Path(path)) == kind


@pytest.mark.no_wine
def test_symlink_uses_filesystem_of_its_target(tmp_path: Path) -> None:
    link = tmp_path / "link"
    link.symlink_to("/srv/shared")

    assert filesystem_of(link) == "nfs4"


@pytest.mark.no_wine
def test_symlink_loop_uses_filesystem_of_the_link(tmp_path: Path) -> None:
    link = tmp_path / "link"
    link.symlink_to(link)

    assert filesystem_of(link) == "ext4"


def test_filesystem_is_unknown_without_mount_table(tmp_path: Path) -> None:
    (tmp_path / "mounts").unlink()

    assert filesystem_of(tmp_path) is None
