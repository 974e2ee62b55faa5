#!/usr/bin/env node
// Uses an etcd as Node.js programs do: with etcd3 over gRPC, and with `fetch` over JSON. The argument is HOST:PORT.
'use strict';

const assert = require('node:assert/strict');
const { on, once } = require('node:events');
const { createInterface } = require('node:readline');
const { Readable } = require('node:stream');
const { Etcd3, EtcdAuthenticationFailedError, EtcdLockFailedError, EtcdPermissionDeniedError } = require('etcd3');

const address = process.argv[2];
const hosts = `http://${address}`;

/** Prints the claim before it runs the step, so that the output shows which step failed or timed out. */
async function step(claim, run) {
  process.stdout.write(`${claim} ... `);
  const late = setTimeout(() => assert.fail('timed out'), 30_000);
  await run();
  clearTimeout(late);
  console.log('ok');
}

// Both clients make the same changes, so the watch of each must deliver EVENTS.
const LARGE = 'x'.repeat(100_000);
const EVENTS = [['PUT', 'a', '1'], ['PUT', 'b', '2'], ['DELETE', 'b', ''], ['PUT', 'a', '3'], ['PUT', 'last', LARGE]];

async function overGrpc() {
  const etcd = new Etcd3({ hosts });
  const watcher = await etcd.watch().prefix('grpc/').create();
  const changes = on(watcher, 'data');

  await step('etcd3: keys are written, read and deleted', async () => {
    await etcd.put('grpc/a').value('1');
    await etcd.put('grpc/b').value('2');
    assert.equal(await etcd.get('grpc/b'), '2');
    assert.deepEqual(await etcd.getAll().prefix('grpc/').strings(), { 'grpc/a': '1', 'grpc/b': '2' });
    await etcd.delete().key('grpc/b');
    assert.equal(await etcd.get('grpc/b'), null);
  });

  await step('etcd3: a transaction succeeds once', async () => {
    const swap = () =>
      etcd.if('grpc/a', 'Value', '==', '1').then(etcd.put('grpc/a').value('3')).else(etcd.get('grpc/a')).commit();
    assert.equal((await swap()).succeeded, true);
    const { succeeded, responses } = await swap();
    assert.equal(succeeded, false);
    assert.equal(responses[0].response_range.kvs[0].value.toString(), '3');
  });

  await step('etcd3: a lease is renewed, and revoking it deletes its key', async () => {
    const lease = etcd.lease(10);
    await lease.put('leased').value('');
    await once(lease, 'keepaliveSucceeded');
    await lease.revoke();
    assert.equal(await etcd.get('leased'), null);
  });

  await step('etcd3: a lock has one owner at a time', async () => {
    const owner = await etcd.lock('lock').acquire();
    await assert.rejects(etcd.lock('lock').acquire(), EtcdLockFailedError);
    await owner.release();
    await (await etcd.lock('lock').acquire()).release();
  });

  await step('etcd3: an election has one leader at a time', async () => {
    const election = etcd.election('election');
    const first = await election.campaign('first').wait();
    const second = election.campaign('second');
    const elected = second.wait();
    assert.equal(await election.leader(), 'first');
    await first.resign();
    await elected;
    assert.equal(await election.leader(), 'second');
    await second.resign();
  });

  await step('etcd3: a watch sees each event once', async () => {
    await etcd.put('grpc/last').value(LARGE);
    const seen = [];
    for await (const [{ events }] of changes) {
      seen.push(...events.map(({ type, kv }) => [type.toUpperCase(), `${kv.key}`.replace('grpc/', ''), `${kv.value}`]));
      if (seen.length >= EVENTS.length) break;
    }
    assert.deepEqual(seen, EVENTS);
  });
  etcd.close();
}

const base64 = text => Buffer.from(text).toString('base64');
const text = (bytes = '') => Buffer.from(bytes, 'base64').toString();

function post(path, request, token) {
  const headers = token ? { Authorization: token } : {};
  return fetch(`${hosts}/v3/${path}`, { method: 'POST', headers, body: JSON.stringify(request) });
}

async function ask(path, request, token) {
  const answer = await post(path, request, token);
  const body = await answer.json();
  if (!answer.ok) throw new Error(body.message);
  return body;
}

async function overJson() {
  const all = { key: base64('json/'), range_end: base64('json0') };
  const put = (key, value) => ask('kv/put', { key: base64(key), value: base64(value) });
  const get = async range => ((await ask('kv/range', range)).kvs ?? []).map(pair => [text(pair.key), text(pair.value)]);
  const watch = await post('watch', { create_request: all });

  await step('fetch: keys are written, read and deleted', async () => {
    await put('json/a', '1');
    await put('json/b', '2');
    assert.deepEqual(await get({ key: base64('json/b') }), [['json/b', '2']]);
    assert.deepEqual(await get(all), [['json/a', '1'], ['json/b', '2']]);
    assert.equal((await ask('kv/deleterange', { key: base64('json/b') })).deleted, '1');
    assert.deepEqual(await get({ key: base64('json/b') }), []);
  });

  await step('fetch: a transaction succeeds once', async () => {
    const key = base64('json/a');
    const swap = () =>
      ask('kv/txn', {
        compare: [{ key, target: 'VALUE', value: base64('1') }],
        success: [{ request_put: { key, value: base64('3') } }],
        failure: [{ request_range: { key } }],
      });
    assert.equal((await swap()).succeeded, true);
    const { succeeded, responses } = await swap();
    assert.equal(succeeded, undefined);
    assert.equal(text(responses[0].response_range.kvs[0].value), '3');
  });

  await step('fetch: a lease is renewed, and revoking it deletes its key and its lock', async () => {
    const { ID } = await ask('lease/grant', { TTL: 10 });
    await ask('kv/put', { key: base64('leased'), lease: ID });
    assert.equal((await ask('lease/keepalive', { ID })).result.TTL, '10');
    const { key } = await ask('lock/lock', { name: base64('lock'), lease: ID });
    assert.equal((await get({ key })).length, 1);
    await ask('lease/revoke', { ID });
    assert.deepEqual([await get({ key: base64('leased') }), await get({ key })], [[], []]);
  });

  await step('fetch: a watch sees each event once', async () => {
    await put('json/last', LARGE);
    const seen = [];
    for await (const line of createInterface({ input: Readable.fromWeb(watch.body) })) {
      const { events = [] } = JSON.parse(line).result;
      seen.push(...events.map(({ type = 'PUT', kv }) => [type, text(kv.key).replace('json/', ''), text(kv.value)]));
      if (seen.length >= EVENTS.length) break;
    }
    assert.deepEqual(seen, EVENTS);
  });
}

/** Tests authentication with a user `app`, who has a password and may access the keys with the prefix `app/`. */
async function withUsers() {
  const etcd = new Etcd3({ hosts });
  await step('users are created', async () => {
    const role = await etcd.role('app').create();
    await role.grant({ permission: 'Readwrite', range: etcd.range({ prefix: 'app/' }) });
    for (const name of ['root', 'app']) {
      await (await etcd.user(name).create('secret')).addRole(name);
    }
    await etcd.auth.authEnable();
  });

  await step('etcd3: a user logs in with a password', async () => {
    const as = password => new Etcd3({ hosts, auth: { username: 'app', password } });
    await assert.rejects(as('wrong').get('app/grpc').exec(), EtcdAuthenticationFailedError);
    const app = as('secret');
    await app.put('app/grpc').value('1');
    await assert.rejects(app.put('other').value('1').exec(), EtcdPermissionDeniedError);
  });

  await step('fetch: a user logs in with a password', async () => {
    const key = base64('app/json');
    await assert.rejects(ask('kv/put', { key }), /user name is empty/);
    const { token } = await ask('auth/authenticate', { name: 'app', password: 'secret' });
    await ask('kv/put', { key }, token);
    await assert.rejects(ask('kv/put', { key: base64('other') }, token), /permission denied/);
  });
}

// Exit explicitly, because open watches and connections would keep the process alive.
overGrpc().then(overJson).then(withUsers).then(() => process.exit());
