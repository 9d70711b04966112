"""What the dashboard's buttons do. The node runs this as a separate client process, so that it never has an account key."""

import sys

WORKER_COMMAND = (sys.executable, "-P", "-m", f"{__name__}.worker")
