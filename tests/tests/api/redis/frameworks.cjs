// Increments counters with the library that the first argument names. See frameworks.rs.
const assert = require("node:assert/strict");
const { randomInt } = require("node:crypto");
const IoRedis = require("ioredis");

const LIMIT = 15;
const [library, address, ...keys] = process.argv.slice(2);
const client = new IoRedis(`redis://${address}/0`);
let mayStop = () => true;

function flexibleCounter() {
  const { RateLimiterRedis, RateLimiterRes } = require("rate-limiter-flexible");
  const limiter = new RateLimiterRedis({ storeClient: client, points: LIMIT, duration: 3600 });
  return async (key) => {
    let isAllowed = true;
    const result = await limiter.consume(key).catch((rejection) => {
      if (!(rejection instanceof RateLimiterRes)) throw rejection;
      isAllowed = false;
      return rejection;
    });
    assert.equal(isAllowed, result.consumedPoints <= LIMIT);
    assert.ok(result.msBeforeNext > 0);
    return result.consumedPoints;
  };
}

// Counts hits in a long window, and checks that a short window's block expires repeatedly.
function nestCounter() {
  const { ThrottlerStorageRedisService } = require("@nest-lab/throttler-storage-redis");
  const { Reflector } = require("@nestjs/core");
  const { ExecutionContextHost } = require("@nestjs/core/helpers/execution-context-host");
  const { ThrottlerException, ThrottlerGuard } = require("@nestjs/throttler");

  async function hit(ip, throttler) {
    const options = { throttlers: [throttler], errorMessage: (_, info) => `${info.totalHits}` };
    const storage = new ThrottlerStorageRedisService(client);
    const guard = new ThrottlerGuard(options, storage, new Reflector());
    await guard.onModuleInit();
    const headers = new Map();
    const response = { header: (name, value) => headers.set(name, value) };
    try {
      await guard.canActivate(new ExecutionContextHost([{ ip, headers: {} }, response], hit, hit));
      return { isAllowed: true, count: throttler.limit - headers.get("X-RateLimit-Remaining") };
    } catch (error) {
      if (!(error instanceof ThrottlerException)) throw error;
      return { isAllowed: false, count: Number(error.message) };
    }
  }

  let reopenings = 0;
  let wasAllowed = true;
  mayStop = () => reopenings >= 3;
  return async (key) => {
    const short = await hit("shared", { limit: 2, ttl: 500, blockDuration: 300 });
    assert.ok(!short.isAllowed || short.count <= 2);
    if (short.isAllowed && !wasAllowed) reopenings++;
    wasAllowed = short.isAllowed;
    const { isAllowed, count } = await hit(key, { limit: LIMIT, ttl: 3_600_000 });
    assert.equal(isAllowed, count <= LIMIT);
    return count;
  };
}

// Increments a string with GET and SET while it holds the key's lock and a random other one.
function redlockCounter() {
  const Redlock = require("redlock");
  const redlock = new Redlock([client], { retryCount: -1 });
  redlock.on("clientError", assert.ifError);
  return async (key) => {
    const other = keys.filter((name) => name !== key)[randomInt(keys.length - 1)];
    const lock = await redlock.lock([`lock:${key}`, `lock:${other}`].sort(), 600_000);
    const count = Number(await client.get(key)) + 1;
    await lock.extend(600_000);
    await client.set(key, count);
    await lock.unlock();
    return count;
  };
}

async function main() {
  const counters = { flexible: flexibleCounter, nest: nestCounter, redlock: redlockCounter };
  const increment = counters[library]();
  const printCount = async (key) => console.log(`${key} ${await increment(key)}`);
  const runRound = () => Promise.all(keys.map(printCount));
  process.stdin.resume();
  await runRound();
  console.log("running");
  while (!process.stdin.readableEnded) await runRound();
  for (let round = 0; round < 5 || !mayStop(); round++) await runRound();
  await client.quit();
}

main();
