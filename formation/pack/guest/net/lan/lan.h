/* LAN links and the host network. formation/net/containers/lan_plan.py describes their lines in a plan.
 *
 * All functions act on the namespace that this process visits. `words` is the rest of a line after its number.
 */
#ifndef LAN_H
#define LAN_H

#include <stdbool.h>

/* ---- link.c */

/* Add the link, or with `netlink.is_deleting` remove its address. */
bool set_lan_link(unsigned number, const char *words);
/* Free the links' MAC addresses now, because the kernel removes a namespace late. Needs `netlink.is_deleting`. */
void remove_lan_links(void);
/* `agent router lan`: print `address POSITION ADDRESS` for each link, and the listeners. */
int print_lan(void);

/* ---- loopback.c */

/* Start the relay, or with `netlink.is_deleting` stop it. */
bool set_loopback(unsigned number, const char *words);
void stop_loopback(void);
/* `agent router loopback NUMBER WORD...` */
int relay_loopback(unsigned number, char **words);

/* ---- helpers.c */

/* Start a background process in `home`, with `words` as further arguments. A namespace has one for each `name`. */
bool start_helper(const char *name, const char *const *command, const char *words);
/* Wait until it has ended by itself. */
void await_helper(const char *name);
void stop_helper(const char *name);

#endif
