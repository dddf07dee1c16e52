"""Opens and closes the mirrors of the asyncio client, which must both be awaited."""

from collections.abc import Awaitable, Callable, Generator
from functools import partial, update_wrapper
from typing import (
    Any,
    Concatenate,
    Protocol,
    Self,
)

from rocinante.client.aio.bridge import (
    AsyncWrapper,
    run_in_greenlet,
)


class _AsyncClosable(Protocol):
    async def close(self) -> None: ...


class AsyncResourceOpener[C: _AsyncClosable](Awaitable[C]):
    """An awaitable that opens a resource such as a mirror. Use it with `async with`, or `await` it and close the result
    explicitly."""

    def __init__(self, make: Callable[[], C]) -> None:
        self._factory = make
        self._resource: C | None = None

    def __await__(self) -> Generator[Any, None, C]:
        return run_in_greenlet(self._factory).__await__()

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"cannot access {name!r} before the object is open: `await` it or use `async with`")

    async def __aenter__(self) -> C:
        self._resource = await self
        return self._resource

    async def __aexit__(self, *_error: object) -> None:
        if self._resource is not None:
            await self._resource.close()


def wrap_mirror_factory[C: _AsyncClosable, **P](
    _mirror_type: Callable[..., C], method: Callable[Concatenate[Any, P], Any]
) -> Callable[Concatenate[Any, P], AsyncResourceOpener[C]]:
    """Wraps a client method that blocks until a mirror (local replica) is loaded, so that it returns an
    `AsyncResourceOpener`."""

    def create_opener(self: AsyncWrapper, /, *args: P.args, **kwargs: P.kwargs) -> AsyncResourceOpener[C]:
        return AsyncResourceOpener(partial(method, self._wrapped, *args, **kwargs))

    update_wrapper(create_opener, method)
    return create_opener


class AsyncCloseMixin:
    """Mixin that adds asynchronous closing to the flow and key mirrors."""

    end: Callable[[], None]

    async def close(self) -> None:
        """Closes the mirror and frees its memory. Idempotent."""
        await run_in_greenlet(self.end)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()
