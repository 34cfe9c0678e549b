/* first_block ADDRESS IMAGE: overwrites the first 4 KiB of an image, and reads them back. */
#include <drystone.h>
#include <stdio.h>
#include <string.h>

/* Waits for the only operation in flight, and returns its result. */
static int finish(drystone_client *client) {
    drystone_completion done;
    int count;
    do count = drystone_poll(client, &done, 1, -1);
    while (count == 0);
    return count < 0 ? count : done.result;
}

int main(int argc, char **argv) {
    static char out[4096], in[4096];
    drystone_client *client = NULL;
    uint64_t image = 0;
    if (argc != 3) {
        fputs("usage: first_block ADDRESS IMAGE\n", stderr);
        return 2;
    }
    memset(out, 'C', sizeof out);

    int result = drystone_connect(argv[1], NULL, &client);
    if (result >= 0) result = drystone_open(client, argv[2], DRYSTONE_READ_WRITE, &image);
    if (result >= 0) result = drystone_write(client, image, 0, out, sizeof out, 0);
    if (result >= 0) result = finish(client); /* Now the write is durable. */
    if (result >= 0) result = drystone_read(client, image, 0, in, sizeof in, 0);
    if (result >= 0) result = finish(client);

    if (result >= 0) printf("read %.4s\n", in);
    else fprintf(stderr, "%s: %s\n", drystone_strerror(result), drystone_last_error(client));
    drystone_free(&client);
    return result < 0;
}
