// Consumes points with rate-limiter-flexible. frameworks.rs describes the output.
const assert = require("node:assert/strict");
const IoRedis = require("ioredis");
const { RateLimiterRedis, RateLimiterRes } = require("rate-limiter-flexible");

const LIMIT = 15;
const [address, ...keys] = process.argv.slice(2);
const storeClient = new IoRedis(`redis://${address}/0`);
const limiter = new RateLimiterRedis({ storeClient, points: LIMIT, duration: 3600 });

async function consume(key) {
  let isAllowed = true;
  const result = await limiter.consume(key).catch((rejection) => {
    if (!(rejection instanceof RateLimiterRes)) throw rejection;
    isAllowed = false;
    return rejection;
  });
  assert.equal(isAllowed, result.consumedPoints <= LIMIT);
  assert.ok(result.msBeforeNext > 0);
  console.log(`${key} ${result.consumedPoints}`);
}

async function main() {
  const runRound = () => Promise.all(keys.map(consume));
  process.stdin.resume();
  await runRound();
  console.log("running");
  while (!process.stdin.readableEnded) await runRound();
  for (let round = 0; round < 5; round++) await runRound();
  await storeClient.quit();
}

main();
