"""Describes the host's processor, on which the memory of a guest on KVM depends. All functions block."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from pathlib import Path

import msgspec

from formation.core.linux.architecture import AMD64, ARM64, Architecture

PROC = Path("/proc")
_CPUINFO_FIELDS = {
    AMD64: ("vendor_id", "cpu family", "model", "flags"),
    # BogoMIPS is twice the timer's frequency, which KVM cannot scale.
    ARM64: ("CPU implementer", "CPU variant", "CPU part", "CPU revision", "Features", "BogoMIPS"),
}
_FLAG_FIELDS = ("flags", "Features")
# Steppings differ in their flaws, and a guest chooses its mitigations when it boots.
_FURTHER_MODEL_FIELDS = ("stepping", "address sizes")
# The flags for instructions that x86-64 processors differ in, and that KVM always passes on. Many others describe the kernel.
_INSTRUCTION_FLAGS = ("adx", "aes", "avx", "bmi", "f16c", "fma", "gfni", "sha_ni", "sse", "vaes")


class Processor(msgspec.Struct, frozen=True, kw_only=True):
    """A host's CPU, as another node needs to know it. All fields are empty for an emulated one."""

    digest: str = ""
    """See `processor_digest`."""
    vendor: str = ""
    model: str = ""
    """A digest of everything but the flags."""
    flags: frozenset[str] = frozenset()

    def can_replace(self, other: Processor) -> bool:
        """Whether a guest that was given the other CPU as it is can continue on this one."""
        return self.digest == other.digest or (self.model == other.model and self.flags >= other.flags)

    def has_instructions_of(self, other: Processor) -> bool:
        """Whether this CPU is of the other's vendor, and lacks none of its well-known instructions."""
        return self.vendor == other.vendor and not any(flag.startswith(_INSTRUCTION_FLAGS) for flag in other.flags - self.flags)


def read_processor(architecture: Architecture) -> Processor:
    """Describe this host's CPU."""
    text, fields = (PROC / "cpuinfo").read_text(), _CPUINFO_FIELDS[architecture]
    model_fields = [field for field in (*fields, *_FURTHER_MODEL_FIELDS) if field not in _FLAG_FIELDS]
    return Processor(
        digest=_digest(_lines(text, fields)),
        vendor=" ".join(sorted(_words(text, fields[:1]))),
        model=_digest(_lines(text, model_fields)),
        flags=_words(text, _FLAG_FIELDS),
    )


def processor_digest(architecture: Architecture) -> str:
    """Return a digest of the CPU's model and flags. It is stored and sent, so its definition never changes."""
    return read_processor(architecture).digest


def interrupt_controller() -> str:
    """Return the name of an Arm host's GIC; empty if there is none, or if a container hides it."""
    try:
        found = re.search(r"\bGICv\d\b", (PROC / "interrupts").read_text(errors="replace"))
    except OSError:
        return ""
    return found[0] if found else ""


def _lines(cpuinfo: str, fields: Sequence[str]) -> set[str]:
    return set(re.findall(rf"^(?:{'|'.join(fields)})\s*:.*$", cpuinfo, re.MULTILINE))


def _words(cpuinfo: str, fields: Sequence[str]) -> frozenset[str]:
    return frozenset(word for line in _lines(cpuinfo, fields) for word in line.partition(":")[2].split())


def _digest(lines: set[str]) -> str:
    return hashlib.sha256("\n".join(sorted(lines)).encode()).hexdigest()[:16]
