"""The former path of `formation.net.host.netns_helper`. A node of release 0.1.0 that is being upgraded still starts it."""

import sys

from formation.net.host.netns_helper import main

if __name__ == "__main__":
    main(sys.argv[1])
