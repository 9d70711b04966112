from pathlib import Path

import formation.compose
from formation.client.images.source import source_digest
from formation.compose.definition import Build


def test_the_file_server_has_the_source_of_the_releases():
    """After any edit, even of a comment, the next `up` would build each file server again and restart it."""
    build = Build(context=Path(formation.compose.__file__).with_name("file_server"), dockerfile="Formfile")
    assert source_digest("", build) == "sha256:0d2b297793a96ece75d3e34bedca956452386e8c24b507baf95951372a219a22"
