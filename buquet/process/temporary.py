"""Creates temporary folders, which a container with a read-only file system may not allow."""

from tempfile import TemporaryDirectory

from buquet.errors import BuquetError


def temporary_folder(purpose: str) -> TemporaryDirectory[str]:
    """Create a temporary folder. `purpose` is one word, for its name and the error message.

    Raises:
        BuquetError: if the folder can't be created.
    """
    try:
        return TemporaryDirectory(prefix=f"buquet-{purpose}-", ignore_cleanup_errors=True)
    except OSError as error:
        raise BuquetError(
            f"Can't create a temporary folder for the {purpose}: {error}. "
            "Set the environment variable TMPDIR to a writable folder."
        ) from error
