"""Security updates for the kernel, busybox, crun and SSH server of guests, which apply at boot and change no image."""
