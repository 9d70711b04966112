"""The host driver: runs the runtime of an app VM, and so its containers, on the host's kernel.

The runtime, the disk files and the agent's protocol are those of a VM. These take the place of the virtual hardware:

| in a VM | on the host |
|---|---|
| the hypervisor's process | `agent machine`, which is PID 1 of the app's namespaces; see `machine` |
| a virtio disk | a loop device on a FUSE export of qemu-storage-daemon, which tracks changed blocks; see `disks` |
| a layer's disk | a loop device on the layer's file |
| virtio-fs | a bind mount with the same owners; see `mounts` |
| the user-mode network | slirp4netns, in the sandbox of a hypervisor, with the same egress rules |
| the mesh tap | a veth pair with the tap's name |

Rules:
1. The runtime is root on the host. It is therefore the node's own, whatever the VM's image, and the VM's spec gives it no
   command, variable or file. Only crun runs the owner's programs.
2. Nothing is mounted in the host's namespace, and each loop device detaches itself. So all ends with the app's processes.
3. No file system is ever frozen, because a frozen one would outlive them.
"""
