"""The stick table API of the asyncio client."""

from rocinante.client import stick_tables as sticks
from rocinante.client.aio.bridge import (
    AsyncClientIterator,
    AsyncWatch,
    AsyncWrapper,
    wrap_blocking,
    wrap_factory,
    wrap_property,
)


class StickWatch(AsyncWatch[sticks.StickChange]):
    """Asynchronous version of `rocinante.client.StickWatch`."""

    index = wrap_property(sticks.StickWatch.index)
    history = wrap_property(sticks.StickWatch.history)


class AsyncSticks(AsyncWrapper):
    """Asynchronous stick table API (`client.sticks`)."""

    put = wrap_blocking(sticks.StickTableClient.put)
    get = wrap_blocking(sticks.StickTableClient.get)
    page = wrap_blocking(sticks.StickTableClient.page)
    list = wrap_factory(AsyncClientIterator, sticks.StickTableClient.list)
    tables = wrap_blocking(sticks.StickTableClient.tables)
    clear = wrap_blocking(sticks.StickTableClient.clear)
    watch = wrap_factory(StickWatch, sticks.StickTableClient.watch)
