"""Runs a node whose emulated guests depend on its machine's CPU model, as guests on KVM do.

python cpu_node.py MODEL PYTHON -m formation ARGUMENT...
"""

import sys
from dataclasses import replace

from formation.cli.main import run_command_line
from formation.core.linux.architecture import AMD64
from formation.vmm.host.processor import Processor
from formation.vmm.hypervisor.qemu import topology
from formation.vmm.hypervisor.qemu.boards import BOARDS

if __name__ == "__main__":
    cpu = sys.argv[1]
    model, *flags = cpu.split(",")
    BOARDS[AMD64] = replace(BOARDS[AMD64], emulated_cpu=cpu)
    topology._processor = lambda _: Processor(digest=cpu, model=model, flags=frozenset(flags))
    sys.exit(run_command_line(sys.argv[5:]))
