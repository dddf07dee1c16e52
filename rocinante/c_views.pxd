# The C types of the contiguous memoryviews in the compiled modules (compiled.py). Only an "Out" view is writable.
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t

ctypedef const uint8_t[::1] Bytes
ctypedef uint8_t[::1] OutBytes
ctypedef const uint16_t[::1] Lengths
ctypedef const uint32_t[::1] Cells
ctypedef uint32_t[::1] OutCells
ctypedef const uint64_t[::1] Words
ctypedef uint64_t[::1] OutWords
ctypedef const int64_t[::1] Rows
ctypedef int64_t[::1] OutRows
