/* `layer_probe SERIAL…` prints the first line and the size of each plugged layer. It is linked with the guest's own code. */
#include <stdio.h>

#include "agent.h"

int main(int count, char **arguments) {
    for (int index = 1; index < count; index++) {
        char device[32];
        int number;
        FILE *disk = find_plugged_layer(arguments[index], device, sizeof device) ? fopen(device, "r") : NULL;
        if (!disk || fscanf(disk, "%d", &number) != 1 || fseek(disk, 0, SEEK_END)) return 1;
        printf("%d:%ld\n", number, ftell(disk));
        fclose(disk);
    }
    return 0;
}
