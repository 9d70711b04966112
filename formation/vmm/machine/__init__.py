"""The state machine of one VM's guest. Pure; `formation.vmm.lifecycle` drives it."""
