#!/usr/bin/env python3
"""Uses an etcd as Python programs do: with aetcd over gRPC, and with etcd3gw over JSON. The argument is HOST:PORT."""

import asyncio
import base64
import contextlib
import faulthandler
import itertools
import sys

import aetcd
import etcd3gw


@contextlib.contextmanager
def step(claim):
    """Prints the claim before the step runs, so that the output shows which step failed or timed out."""
    print(f'{claim} ... ', end='', flush=True)
    faulthandler.dump_traceback_later(30, exit=True)
    yield
    faulthandler.cancel_dump_traceback_later()
    print('ok', flush=True)


# Both clients make the same changes, so the watch of each must deliver EVENTS. The two large events come from one
# transaction, so they arrive in one response.
LARGE = b'x' * 100_000
EVENTS = [
    ('PUT', b'a', b'1'),
    ('PUT', b'b', b'2'),
    ('DELETE', b'b', b''),
    ('PUT', b'a', LARGE),
    ('PUT', b'c', LARGE),
    ('PUT', b'last', b''),
]


async def over_grpc(host, port):
    async with aetcd.Client(host, port) as etcd:
        watch = await etcd.watch_prefix(b'grpc/')
        with step('aetcd: keys are written, read and deleted'):
            await etcd.put(b'grpc/a', b'1')
            await etcd.put(b'grpc/b', b'2')
            assert (await etcd.get(b'grpc/b')).value == b'2'
            assert [pair.key for pair in await etcd.get_prefix(b'grpc/')] == [b'grpc/a', b'grpc/b']
            await etcd.delete(b'grpc/b')
            assert await etcd.get(b'grpc/b') is None

        with step('aetcd: a transaction succeeds once'):
            kind = etcd.transactions
            swap = {
                'compare': [kind.value(b'grpc/a') == b'1'],
                'success': [kind.put(b'grpc/a', LARGE), kind.put(b'grpc/c', LARGE)],
                'failure': [kind.get(b'grpc/a')],
            }
            succeeded, _ = await etcd.transaction(**swap)
            assert succeeded
            succeeded, [[(value, _)]] = await etcd.transaction(**swap)
            assert not succeeded and value == LARGE

        with step('aetcd: a lease is renewed, and revoking it deletes its key'):
            lease = await etcd.lease(10)
            await etcd.put(b'leased', b'', lease=lease)
            assert (await lease.refresh()).TTL == 10
            await lease.revoke()
            assert await etcd.get(b'leased') is None

        with step('aetcd: a lock has one owner at a time'):
            owner, other = etcd.lock(b'lock', ttl=10), etcd.lock(b'lock', ttl=10)
            assert await owner.acquire()
            assert not await other.acquire(timeout=0)
            waiting = asyncio.create_task(other.acquire())
            await owner.release()
            assert await waiting

        with step('aetcd: a watch sees each event once'):
            await etcd.put(b'grpc/last', b'')
            seen = []
            async for event in watch:
                seen.append((event.kind, event.kv.key.removeprefix(b'grpc/'), event.kv.value))
                if len(seen) == len(EVENTS):
                    break
            assert seen == EVENTS, [event[:2] for event in seen]


def base64_of(text):
    return base64.b64encode(text).decode()


def over_json(etcd):
    events, cancel = etcd.watch_prefix('json/')
    try:
        with step('etcd3gw: keys are written, read and deleted'):
            etcd.put('json/a', '1')
            etcd.put('json/b', '2')
            assert etcd.get('json/b') == [b'2']
            assert [pair['key'] for _, pair in etcd.get_prefix('json/')] == [b'json/a', b'json/b']
            assert etcd.delete('json/b')
            assert etcd.get('json/b') == []

        with step('etcd3gw: a transaction succeeds once'):
            a, c, one, large = map(base64_of, [b'json/a', b'json/c', b'1', LARGE])
            swap = {
                'compare': [{'key': a, 'target': 'VALUE', 'value': one}],
                'success': [{'request_put': {'key': key, 'value': large}} for key in (a, c)],
            }
            assert etcd.transaction(swap).get('succeeded')
            assert not etcd.transaction(swap).get('succeeded')

        with step('etcd3gw: a lease is renewed, and revoking it deletes its key'):
            lease = etcd.lease(10)
            etcd.put('leased', '', lease=lease)
            assert lease.refresh() == 10
            assert lease.keys() == [b'leased']
            lease.revoke()
            assert etcd.get('leased') == []

        with step('etcd3gw: a lock has one owner at a time'):
            owner, other = etcd.lock('json', ttl=10), etcd.lock('json', ttl=10)
            assert owner.acquire()
            assert not other.acquire()
            assert owner.release()
            assert other.acquire()

        with step('etcd3gw: a watch sees each event once'):
            etcd.put('json/last', '')
            seen = []
            for event in itertools.islice(events, len(EVENTS)):
                pair = event['kv']
                seen.append((event.get('type', 'PUT'), pair['key'].removeprefix(b'json/'), pair.get('value', b'')))
            assert seen == EVENTS, [event[:2] for event in seen]
    finally:
        cancel()


def with_users(host, port, etcd):
    """Tests authentication with a user `app`, who has a password and may access the keys with the prefix `app/`."""

    def call(path, **request):
        return etcd.post(etcd.get_url(f'auth/{path}'), json=request)

    with step('users are created'):
        call('role/add', name='app')
        app = {'permType': 'READWRITE', 'key': base64_of(b'app/'), 'range_end': base64_of(b'app0')}
        call('role/grant', name='app', perm=app)
        for name in 'root', 'app':
            call('user/add', name=name, password='secret')
            call('user/grant', user=name, role=name)
        call('enable')

    async def log_in():
        with refused('invalid user ID or password'):
            await aetcd.Client(host, port, username='app', password='wrong').connect()
        async with aetcd.Client(host, port, username='app', password='secret') as app:
            await app.put(b'app/grpc', b'1')
            with refused('permission denied'):
                await app.put(b'other', b'1')

    with step('aetcd: a user logs in with a password'):
        asyncio.run(log_in())

    with step('etcd3gw: a user logs in with a password'):
        with refused('user name is empty'):
            etcd.put('app/json', '1')
        etcd.session.headers['Authorization'] = call('authenticate', name='app', password='secret')['token']
        etcd.put('app/json', '1')
        with refused('permission denied'):
            etcd.put('other', '1')


@contextlib.contextmanager
def refused(reason):
    try:
        yield
    except Exception as error:
        # etcd3gw puts the server's message into the attribute `detail_text`.
        assert reason in getattr(error, 'detail_text', str(error))
    else:
        raise AssertionError(f'the request succeeded, but should have failed with: {reason}')


host, port = sys.argv[1].split(':')
client = etcd3gw.client(host, int(port), timeout=10)
asyncio.run(over_grpc(host, port))
over_json(client)
with_users(host, port, client)
