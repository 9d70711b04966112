/* What an app's file server and its clients agree on. */
#ifndef NFS_H
#define NFS_H

/* An export with one file, which a client locks while it fills a volume. No volume can have this name. */
#define LOCKS ".locks"

#endif
