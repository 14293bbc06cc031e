// CI jobs that sign in with tokens from a stand-in for GitHub and GitLab.

import assert from "node:assert/strict";
import { createHmac, generateKeyPairSync, sign } from "node:crypto";
import { readFileSync } from "node:fs";
import { serve } from "../support.js";
import { secrets, step, User } from "./user.js";

const newKey = (kid) => ({ kid, ...generateKeyPairSync("rsa", { modulusLength: 2048 }) });
const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
const MAIN = { repository: "acme/shop", repository_id: "123456789", ref: "refs/heads/main", event_name: "push" };

export async function jobs(target) {
  const admin = (line) => target.cluster.cli(line);
  const job = new User(target, "job");
  let key = newKey("first");
  const issuer = await serve((request, response) => {
    const url = new URL(request.url, issuer);
    const send = (value) => response.setHeader("content-type", "application/json").end(JSON.stringify(value));
    if (url.pathname.startsWith("/hangs")) return;
    if (url.pathname.startsWith("/large")) return send("x".repeat(8 << 20));
    if (url.pathname === "/palisade") return response.end(`#!/bin/sh\nexec ${job.binary} "$@"\n`);
    if (url.pathname === "/keys") return send({ keys: [{ ...key.publicKey.export({ format: "jwk" }), kid: key.kid }] });
    if (request.headers.authorization === "Bearer runner") return send({ value: jwt({ aud: url.searchParams.get("audience") }) });
    send({ issuer, jwks_uri: `${issuer}/keys` });
  });
  const rsa = (text, by = key) => sign("sha256", Buffer.from(text), by.privateKey);
  function jwt(claims = {}, header = {}, signature = rsa) {
    const standard = { iss: issuer, aud: "palisade-prod", sub: "repo:acme/shop", exp: Math.floor(Date.now() / 1000) + 600 };
    const text = `${encode({ alg: "RS256", kid: key.kid, ...header })}.${encode({ ...standard, ...MAIN, ...claims })}`;
    const token = `${text}.${signature(text).toString("base64url")}`;
    secrets.add(token);
    return token;
  }
  const login = `login --jwt ${job.where}`;
  const using = (token) => ({ env: { PALISADE_JWT: token } });
  const guide = readFileSync(new URL("../../../../docs/guides/deploy-from-ci.md", import.meta.url), "utf8");
  const rules = [...guide.replaceAll(/\s*\\\n\s*/g, " ").matchAll(/^palisade (signin-rule create deploy.*)/gm)];
  await admin(`identity-provider set ci --issuer ${issuer} --audience palisade-prod`);
  // The jobs here run processes, and the later steps are about tenants.
  const inTenant = "--provider ci --role operator --tenant shop";
  for (const [, rule] of rules) await admin(rule.replace(/--provider \w+ --role \S+/, inTenant));

  await step("a rule for every repository, or for more than its writer has, is refused", async () => {
    const rule = "signin-rule create mine --provider ci --claim";
    await assert.rejects(admin(`${rule} ref=refs/heads/main --role viewer`), /other people's repositories/);
    const token = await target.cluster.token("shop-admin", "tenant-admin --tenant shop");
    const owner = (rest) => target.cluster.cli(`${rule} repository=acme/docs --role ${rest}`, token);
    await assert.rejects(owner("viewer"), /--tenant-rules/);
    await admin("identity-provider set ci --tenant-rules");
    await assert.rejects(owner("cluster-admin"), /cluster-admin/);
    await assert.rejects(owner("viewer --tenant other"), /may not/);
    await owner("viewer");
  });

  await step("the workflows in the guide deploy an app", async () => {
    const [github, gitlab] = [...guide.matchAll(/ \|\n((?: {6,}\S.*\n)+)```/g)].map((found) => found[1]);
    const shared = { PALISADE_ADDR: target.addr, PALISADE_DOWNLOAD: `${issuer}/palisade` };
    const actions = { ACTIONS_ID_TOKEN_REQUEST_URL: `${issuer}/token?v=2`, ACTIONS_ID_TOKEN_REQUEST_TOKEN: "runner" };
    const project = jwt({ project_id: "4242", ref: "main", ref_type: "branch", ref_protected: "true" });
    const runs = [
      [github, { ...actions, PALISADE_CA: target.ca, RUNNER_TEMP: job.home }],
      [gitlab, { PALISADE_JWT: project, PALISADE_CA: `${job.home}/ca.pem`, TMPDIR: job.home }],
    ];
    for (const [count, [script, env]] of runs.entries()) {
      job.write("deploy/web.yaml", `name: web\ncount: ${count + 1}\ntask: {command: [sleep, "600"]}\nupdate: {minHealthy: 0s}\n`);
      const { code, stderr } = await job.spawn("bash", ["-ec", script], { env: { ...shared, ...env } });
      assert.equal(code, 0, stderr);
      assert.equal(JSON.parse(await admin("instance ls --tenant shop -o json")).length, count + 1);
    }
  });

  await step("a tenant's job can plan a new app from a Compose file, also if another tenant admits it", async () => {
    await admin("tenant create lab");
    await admin("signin-rule create all --provider ci --role viewer --tenant lab --claim repository=acme/shop");
    await job.ok(login, using(jwt()));
    assert.match(await admin("event ls --tenant lab -o json"), /principal\.signed-in/);
    job.write("compose.yaml", "services: {db: {image: postgres}}\n");
    assert.match(await job.ok("diff -f compose.yaml --app new"), /db/);
    await admin("signin-rule rm all.lab");
  });

  await step("a job does not gain the roles of another job with its subject, and cannot approve", async () => {
    const docs = new User(target, "docs");
    await docs.ok(`login --jwt ${docs.where}`, using(jwt({ repository: "acme/docs", repository_id: "1" })));
    await job.ok(login, using(jwt()));
    assert.deepEqual(JSON.parse(await docs.ok("auth whoami -o json")).roles, ["viewer"]);
    await job.fails(`approval approve ap_1 --digest ${"0".repeat(64)} --tenant shop`, /is a CI job/);
    job.token();
  });

  await step("bad tokens are refused with the reason", async () => {
    const hmac = (text) => createHmac("sha256", key.publicKey.export({ format: "pem", type: "spki" })).update(text).digest();
    const stranger = newKey("first");
    const cases = [
      [jwt({ exp: 1700000000 }), /has expired/],
      [jwt({ exp: undefined }), /claim exp is missing/],
      [jwt({ nbf: 4e9 }), /not valid yet/],
      [jwt({ aud: "staging" }), /audience is "staging", not "palisade-prod"/],
      [jwt({ iss: `${issuer}/other` }), /no provider for CI jobs has its issuer/],
      [jwt({}, { alg: "none" }, () => Buffer.alloc(0)), /unsigned/],
      [jwt({}, { alg: "HS256" }, hmac), /algorithm is HS256/],
      [jwt({}, { alg: "ES256" }), /does not fit its key/],
      [jwt({ repository_id: "9" }), /no sign-in rule.*repository_id is "9"/],
      [jwt({ ref: undefined, _claim_names: { ref: "src1" } }), /too many values/],
      ["x".repeat(40000), /must have 1 to 32768 bytes/],
    ];
    for (const [token, message] of cases) await job.fails(login, message, using(token));
    await job.fails(login, /signature is not valid/, using(jwt({}, {}, (text) => rsa(text, stranger))));
    await job.fails(login, /id-token: write/);
  });

  await step("a new key is accepted, and the withdrawn one no longer is", async () => {
    const old = jwt();
    key = newKey("second");
    // A replica fetches the keys at most every five seconds.
    const deadline = Date.now() + 60000;
    while ((await job.spawn(job.binary, login.split(" "), using(jwt()))).code !== 0) assert(Date.now() < deadline);
    await job.fails(login, /does not publish its key/, using(old));
  });

  await step("a provider that hangs or returns megabytes is named", async () => {
    for (const [name, message] of Object.entries({ hangs: /did not answer within 5s/, large: /larger than 1 MiB/ })) {
      await admin(`identity-provider set ${name} --issuer ${issuer}/${name} --audience palisade-prod`);
      await job.fails(login, message, using(jwt({ iss: `${issuer}/${name}` })));
    }
  });
}
