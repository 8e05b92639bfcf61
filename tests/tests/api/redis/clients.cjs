// Exercises ioredis, node-redis and connect-redis. Database 0 is linearizable, and 1 is not.
const assert = require("node:assert/strict");
const { randomUUID } = require("node:crypto");
// connect-redis is exported only to `import`, which ignores NODE_PATH, so it is loaded by its path.
const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis`);
const IoRedis = require("ioredis");
const { createClient } = require("redis");

const url = process.argv[2];

async function checkIoRedis() {
  const client = new IoRedis(`${url}/0`);
  const key = randomUUID();
  const counts = await Promise.all([1, 2, 3].map(() => client.incr(key)));
  assert.deepEqual(counts, [1, 2, 3]);
  const replies = await client.multi().incr(key).expire(key, 100).exec();
  assert.deepEqual(replies, [[null, 4], [null, 1]]);
  client.defineCommand("take", { numberOfKeys: 1, lua: "return redis.call('getdel', KEYS[1])" });
  assert.deepEqual((await client.scanStream({ match: `${key}*` }).toArray()).flat(), [key]);
  assert.equal(await client.take(key), "4");
  assert.equal(await client.quit(), "OK");
}

async function checkSessions() {
  const client = await createClient({ url: `${url}/1` }).connect();
  const store = new RedisStore({ client, prefix: `${randomUUID()}:` });
  const session = { cookie: {}, user: 42 };
  await Promise.all(["a", "b", "c"].map((id) => store.set(id, session)));
  await store.touch("a", session);
  assert.deepEqual(await store.get("a"), session);
  await store.destroy("a");
  assert.equal(await store.get("a"), null);
  assert.deepEqual((await store.all()).map((it) => it.id).sort(), ["b", "c"]);
  await store.clear();
  assert.equal(await store.length(), 0);
  await client.close();
}

checkIoRedis().then(checkSessions).then(() => console.log("all clients passed"));
