"""Gives AsyncClient the interface of Client, so that the same tests can check both."""

import asyncio
import contextlib
import functools
import inspect
import threading

import kvd


@functools.cache
def _start_loop():
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


def _call(function, *arguments, **options):
    async def run():
        result = function(*arguments, **options)
        return await result if inspect.isawaitable(result) else result

    result = asyncio.run_coroutine_threadsafe(run(), _start_loop()).result()
    is_handle = isinstance(result, kvd.AsyncKeyspace | kvd.AsyncLock | kvd.AsyncWatch)
    return _Adapter(result) if is_handle or inspect.isasyncgen(result) else result


class _Adapter:
    def __init__(self, target):
        self._target = target

    def __getattr__(self, name):
        value = getattr(self._target, name)
        if isinstance(value, asyncio.Event):
            return _EventAdapter(value)
        return functools.partial(_call, value) if callable(value) else value

    def __enter__(self):
        return self.__aenter__()

    def __exit__(self, *exception):
        return self.__aexit__(*exception)

    def __iter__(self):
        return self.__aiter__()

    def __next__(self):
        with contextlib.suppress(StopAsyncIteration):
            return self.__anext__()
        raise StopIteration


class _EventAdapter(_Adapter):
    def wait(self, timeout):
        return _call(asyncio.wait_for, self._target.wait(), timeout)


class AdaptedClient(_Adapter):
    def __init__(self, *arguments, **options):
        _start_loop()  # concurrent first calls could each start a loop
        super().__init__(kvd.AsyncClient(*arguments, **options))
