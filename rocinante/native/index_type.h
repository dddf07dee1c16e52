/* Access to an `Index` object from other files of the extension. */
#ifndef ROCINANTE_INDEX_TYPE_H
#define ROCINANTE_INDEX_TYPE_H

#include "glue.h"

#include "index.h"

/* Returns the index of an `Index` object, for lookups until the GIL is released. Returns NULL with an exception set if
   the object has another type or is being written. */
const row_index *borrow_index(PyObject *object);

#endif
