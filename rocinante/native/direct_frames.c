/* Decodes the direct frames of `net/http2_extension_frames.py`. `fallback/direct_frames.py` is the
   equivalent in Python. */
#include "glue.h"

#include "bytes.h"

enum { FRAME_HEADER_BYTES = 9, FRAME_TYPE = 0xF7 };

/* Returns the number of frames in `data`, or -1 unless all are complete and valid. */
static Py_ssize_t count_frames(const uint8_t *data, size_t size, size_t bytes_max) {
    Py_ssize_t count = 0;
    size_t offset = 0;
    for (; offset + FRAME_HEADER_BYTES <= size; count++) {
        const uint8_t *header = data + offset;
        size_t length = load_be32(header) >> 8;
        if (header[3] != FRAME_TYPE || header[4] || !load32(header + 5) || length > bytes_max) return -1;
        offset += FRAME_HEADER_BYTES + length;
    }
    return offset == size ? count : -1;
}

static PyObject *decode_direct_frames(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 2)) return NULL;
    size_t bytes_max = PyLong_AsSize_t(args[1]);
    buffer_set bufs;
    bufs.count = 0;
    size_t size;
    const uint8_t *frame = PyErr_Occurred() ? NULL : acquire_buffer(&bufs, args[0], 0, &size);
    if (!frame) return NULL;
    Py_ssize_t count = count_frames(frame, size, bytes_max);
    PyObject *frames = count < 0 ? Py_NewRef(Py_None) : PyList_New(count);
    for (Py_ssize_t i = 0; frames && i < count; i++) {
        size_t length = load_be32(frame) >> 8;
        PyObject *item = Py_BuildValue("(IN)", load_be32(frame + 5), bytes_or_none(frame + FRAME_HEADER_BYTES, length));
        if (!item || PyList_SetItem(frames, i, item) < 0) {
            Py_DECREF(frames);
            frames = NULL;
        }
        frame += FRAME_HEADER_BYTES + length;
    }
    return release_buffers(&bufs, frames);
}

PyMethodDef direct_frame_methods[] = {
    {"decode_direct_frames", (PyCFunction)(void (*)(void))decode_direct_frames, METH_FASTCALL, NULL},
    {NULL, NULL, 0, NULL},
};
