"""Real ext4 images, made and changed without mounting them."""

import subprocess

from formation.core.linux.packages import find_program
from formation.core.units import GIB

BLOCK_SIZE = 4096


def debugfs(image, *requests):
    command = (find_program("debugfs"), "-w", "-f", "-", image)
    output = subprocess.run(command, input="\n".join(requests), capture_output=True, text=True, check=True).stdout
    return output.partition("\n")[2]


def make_image(image, tree):
    """Make a volume with the files of a directory. Like a used one, it has no lost+found."""
    with image.open("wb") as file:
        file.truncate(GIB)
    options = "lazy_itable_init=1,lazy_journal_init=1,nodiscard"
    subprocess.run((find_program("mke2fs"), "-qF", "-t", "ext4", "-E", options, "-d", tree, image), check=True)
    debugfs(image, "rmdir lost+found")
    return image


def write_to_journal(image, path, content):
    """Leave the image as after a power cut: only its journal has the new first block of a file."""
    block = image.with_suffix(".block")
    block.write_bytes(content.ljust(BLOCK_SIZE, b"\0"))
    debugfs(image, "journal_open", f"journal_write -b {int(debugfs(image, f'bmap {path} 0'))} {block}", "journal_close")
    block.unlink()


def overwrite(image, offset, data):
    with image.open("r+b") as file:
        file.seek(offset)
        file.write(data)
