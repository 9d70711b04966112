/* Fuzzes the DNS parser and cache of the guest's resolver under the sanitizers; see agent.py.
 *
 * An input is a series of messages, each after a length byte. Each is used as an answer of the node, and as a query. */
#include <stdio.h>
#include <stdlib.h>

#include <net/answers.c>

static void use_message(const uint8_t *message, size_t size) {
    uint8_t answer[PLAIN_SIZE_MAX];
    remember_answer(message, size);
    size_t end = question_end(message, size);
    if (!end) return;
    is_cluster_name(message, end);
    empty_answer(message, end, CODE_FAILED, answer);
    size_t answer_size = recall_answer(message, end, answer);
    /* A recalled answer is well-formed, and repeats the query's id and question. */
    if (!answer_size) return;
    if (answers_end(answer, answer_size, end) != answer_size || memcmp(answer, message, 2)) abort();
    if (memcmp(answer + HEADER_SIZE, message + HEADER_SIZE, end - HEADER_SIZE)) abort();
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    for (size_t at = 0, length; at < size; at += length) {
        /* The largest length stands for the rest of the input. */
        length = data[at++];
        if (length == UINT8_MAX || length > size - at) length = size - at;
        uint8_t *message = memcpy(malloc(length), data + at, length);
        use_message(message, length);
        free(message);
    }
    return 0;
}

#ifdef ONE_INPUT
int main(void) {
    static uint8_t data[1024 * 1024];
    return LLVMFuzzerTestOneInput(data, fread(data, 1, sizeof data, stdin));
}
#endif
