"""form-vmm: runs the VMs that the cluster places on this node.

| component (C4) | main classes and functions |
|---|---|
| Lifecycle Manager | `VmmService`, `Reconciler`, `VmObserver`, `next_step`, `Provisioner`, `StatusReporter` |
| Hypervisor Interface | `Hypervisor`, `QemuHypervisor`, `CloudHypervisor`, `Sandbox`, `GuestAgent`, `Console` |
| Device Manager | `HostDevices`, `boot_request`, `apply_to_running` |
| VM Allocator | `place`, `Placer`, `Scaler` |
| Containers of app VMs | `AppVms`, `AppGuest`, `Container`, `ContainerSteps` |
| Disk retention | `Retention`, `DiskCatalog`, `DiskSets` |
| Failover | `Leases`, `Absence`, the guard |
| Live migration | `Migration`, `MigrationTarget` |

The owner writes a VM's desired state, and the node that holds its placement reports the observed state. Any trigger (a
certified event, a guest message, a process exit, the periodic sweep) only schedules a reconciliation: the VM's worker compares
the two states and runs the next step until none is left. A lost event, a crash and a node restart therefore all converge on the
same result.

A hypervisor process has its own session and directory, and survives the node process. After a restart the node adopts it by its
recorded identity (boot id, pid, start time) and its control socket. Whatever a step creates is either found again through the
VM's directory or undone when the step fails.
"""
