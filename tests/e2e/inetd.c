/* Runs a command for each connection to port 80. Its backlog holds a burst, while that of busybox httpd is fixed at 9. */
#include <netinet/in.h>
#include <signal.h>
#include <sys/socket.h>
#include <unistd.h>

int main(int count, char **arguments) {
    struct sockaddr_in6 address = {.sin6_family = AF_INET6, .sin6_port = htons(80)};
    int listener = socket(AF_INET6, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (count < 2 || bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, SOMAXCONN)) return 1;
    signal(SIGCHLD, SIG_IGN);
    for (;;) {
        int connection = accept(listener, NULL, NULL);
        if (connection < 0) continue;
        if (fork() == 0) {
            signal(SIGCHLD, SIG_DFL);
            dup2(connection, STDIN_FILENO);
            dup2(connection, STDOUT_FILENO);
            close(connection);
            execvp(arguments[1], arguments + 1);
            _exit(1);
        }
        close(connection);
    }
}
