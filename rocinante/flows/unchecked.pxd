# These loops index pointers, because Cython checks every index of a view. It ignores `boundscheck(False)` in this file.
from libc.stdint cimport int64_t, uint8_t, uint64_t

from rocinante.c_views cimport Bytes, OutBytes

cdef inline uint64_t load(Bytes data, int64_t start, int size) noexcept:
    cdef const uint8_t* source = <uint8_t*>data._data + start
    cdef uint64_t number = 0
    for i in range(size):
        number = number << 8 | source[i]
    return number

cdef inline void store(OutBytes out, int64_t start, int size, uint64_t number) noexcept:
    cdef uint8_t* target = <uint8_t*>out._data + start
    for i in range(size):
        target[i] = number >> 8 * (size - 1 - i) & 0xFF

cdef inline void copy(OutBytes out, int64_t to, Bytes data, int64_t start, int64_t size) noexcept:
    cdef uint8_t* target = <uint8_t*>out._data + to
    cdef const uint8_t* source = <uint8_t*>data._data + start
    for i in range(size):
        target[i] = source[i]
