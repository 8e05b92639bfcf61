// cut DIR: simulates a power loss on the file system that contains DIR.
// Unsynced data, including the tail of the journal, is missing after the next mount.
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/ioctl.h>

#define FS_IOC_SHUTDOWN _IOR('X', 125, uint32_t)
#define NOLOGFLUSH 2

int main(int count, char **arguments) {
    uint32_t how = NOLOGFLUSH;
    int directory = count == 2 ? open(arguments[1], O_RDONLY | O_DIRECTORY) : -1;
    if (directory < 0 || ioctl(directory, FS_IOC_SHUTDOWN, &how) < 0) {
        perror("cut");
        return 1;
    }
    return 0;
}
