// People who sign in through oidc-provider, with the CLI and in the console.

import assert from "node:assert/strict";
import { generateKeyPairSync, randomBytes } from "node:crypto";
import Provider from "oidc-provider";
import { behindPrefix, serve } from "../support.js";
import { post, secrets, step, User } from "./user.js";

const accounts = {
  ada: { preferred_username: "ada", email: "ada@acme.test", email_verified: true, groups: ["shop-team"] },
  bob: { preferred_username: "bob", "https://acme.test/team": "shop" },
  heir: { preferred_username: "ada", email: "ada@acme.test", email_verified: true, groups: ["shop-team"] },
  eve: { preferred_username: "eve", groups: ["sales"] },
};
const SECRET = "a client secret/with+odd=characters";
let isDown = false;

async function startProvider(consoleUrl) {
  let handle;
  const issuer = await serve((request, response) => (isDown ? response.destroy() : handle(request, response)));
  const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
  const client = {
    client_id: "palisade",
    client_secret: SECRET,
    application_type: "native",
    grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
    redirect_uris: ["http://localhost/callback", `${consoleUrl}signed-in`],
  };
  const provider = new Provider(issuer, {
    clients: [client],
    jwks: { keys: [key] },
    cookies: { keys: ["test"] },
    claims: { email: ["email", "email_verified"], profile: ["preferred_username", "groups", "https://acme.test/team"] },
    features: { deviceFlow: { enabled: true } },
    pkce: { required: () => true },
    findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...accounts[sub] }) }),
  });
  provider.on("grant.success", ({ body }) => secrets.add(body.access_token).add(body.id_token));
  provider.on("authorization_code.saved", (code) => secrets.add(code.jti));
  handle = provider.callback();
  return issuer;
}

async function open(browser, url) {
  const page = await browser.newPage();
  page.setDefaultTimeout(45000);
  // The provider's pages link to a font.
  await page.route(/^https:/, (route) => route.abort());
  await page.goto(url);
  return page;
}

async function enter(page, account) {
  await page.locator("[name=login]").fill(account);
  await page.locator("[name=password]").fill("any");
  await page.getByRole("button", { name: "Sign-in" }).click();
  await page.getByRole("button", { name: "Continue" }).click();
}

export async function people(target, browser) {
  const admin = (line) => target.cluster.cli(line);
  const consoleUrl = await behindPrefix(target.console, target.ca);
  const issuer = await startProvider(consoleUrl);
  const [ada, laptop, bob, other] = ["ada", "laptop", "bob", "other"].map((name) => new User(target, name));
  const as = (account, shown = "You are signed in") => ({
    prompt: /http:\S+(?=\n)/,
    async act([url]) {
      const page = await open(browser, url);
      await enter(page, account);
      await page.getByText(shown).waitFor();
      await page.close();
    },
  });
  const login = (user) => `login --no-open --port 0 -o name ${user.where}`;
  const file = ada.write("client.secret", `\ufeff${SECRET}\r\n`);
  secrets.add(SECRET);
  await ada.fails(login(ada), /no identity provider for people/);
  await admin(`identity-provider set corp --issuer ${issuer}/ --client-id palisade --client-secret-file ${file}`);
  const rule = "--provider corp --role operator --tenant shop --claim";
  await admin(`signin-rule create team ${rule} groups=shop-team`);
  await admin(`signin-rule create dotted ${rule} https://acme.test/team=shop`);
  let name;

  await step("a slash too many in the issuer can be corrected, and the client secret cannot be removed", async () => {
    await ada.fails(login(ada), /it calls its issuer/);
    await assert.rejects(admin(`identity-provider set corp --issuer ${issuer}/other`), /has rules/);
    await admin(`identity-provider set corp --issuer ${issuer}`);
    await assert.rejects(admin("secret rm identity-provider.corp"), /identity-provider\/corp/);
  });

  await step("the loopback flow gives the roles of the rules, and the audit log names the person", async () => {
    name = (await ada.ok(login(ada), as("ada"))).trim();
    assert.match(name, /^user\/ada-[0-9a-f]{8}$/);
    assert.deepEqual(JSON.parse(await ada.ok("auth whoami -o json")).holds, [{ role: "operator", tenant: "shop" }]);
    await ada.ok(`secret set key --from-file ${ada.write("key", "value")} ${ada.where}`);
    const audit = JSON.parse(await admin("audit ls -o json")).filter((record) => record.actor === name);
    assert.deepEqual(audit.map((record) => record.method).sort(), ["secrets.set", "signin.finish"]);
    await assert.rejects(admin(`api-token create kept --principal ${name.slice(5)}`), /identity provider/);
  });

  await step("the device flow gives the same principal, and the same address with another subject does not", async () => {
    const act = async ([, url, code]) => {
      const page = await open(browser, url);
      await page.locator("[name=user_code]").fill(code);
      await page.getByRole("button", { name: "Continue" }).click();
      await page.getByText("Confirm Device").waitFor();
      await page.getByRole("button", { name: "Continue" }).click();
      await enter(page, "ada");
    };
    const prompt = /Open (\S+) .* code (\S+)\n/;
    assert.equal((await laptop.ok(`login --device -o name ${laptop.where}`, { prompt, act })).trim(), name);
    assert.notEqual((await other.ok(login(other), as("heir"))).trim(), name);
  });

  await step("approvals count people, not sessions", async () => {
    await bob.ok(`${login(bob)} --context staff`, as("bob"));
    assert.match(await bob.ok("context show -o name"), /staff/);
    await admin("approval policy set shop --require 1=1");
    await ada.fails("secret rm key --timeout 5s", /needs 1 more operator/);
    const [{ id, digest }] = JSON.parse(await ada.ok("approval ls --state held -o json"));
    await laptop.fails(`approval approve ${id} --digest ${digest}`, /does not count as an approver.*it created the request/);
    await bob.ok(`approval approve ${id} --digest ${digest}`);
    await ada.ok(`approval wait ${id}`);
    await admin("approval policy set shop --off");
  });

  await step("a person whom no rule matches is refused, and loses open sessions", async () => {
    await other.fails(login(other), /no sign-in rule.*groups is \["sales"\]/, as("eve", "The sign-in failed"));
    accounts.heir.groups = [];
    await other.fails(login(other), /no sign-in rule/, as("heir", "The sign-in failed"));
    await other.fails("auth whoami", /run `palisade login` again/);
  });

  await step("a code or state works once, and a return address on another site is refused", async () => {
    const port = new URL(await serve((_, response) => response.end("returned"))).port;
    const hex = () => randomBytes(32).toString("hex");
    const begin = { provider: "corp", flow: hex(), redirectUri: `http://127.0.0.1:${port}/callback` };
    for (const redirectUri of ["https://evil.test/callback", "http://localhost:1@evil.test/callback", `${consoleUrl}signed-in`]) {
      assert.match((await post(target, "/signin/begin", { ...begin, redirectUri })).detail, /return address/);
    }
    begin.redirectUri = `http://localhost:${port}/callback`;
    const page = await open(browser, (await post(target, "/signin/begin", begin)).url);
    await enter(page, "ada");
    await page.getByText("returned").waitFor();
    const { code, state } = Object.fromEntries(new URL(page.url()).searchParams);
    const finish = { ...begin, code, state, secretSha256: hex() };
    const refusal = async (change) => (await post(target, "/signin/finish", { ...finish, ...change })).detail;
    assert.match(await refusal({ flow: hex() }), /state belongs to another sign-in/);
    const { id } = await post(target, "/signin/finish", finish);
    assert.match(id, /^s_/);
    assert.equal((await post(target, "/signin/finish", finish)).id, id);
    assert.match(await refusal({ secretSha256: hex() }), /already used/);
    const flow = hex();
    const second = await post(target, "/signin/begin", { ...begin, flow });
    assert.match(await refusal({ flow, state: second.state }), /invalid_grant/);
  });

  await step("the console signs in with a button, and signing out revokes the session", async () => {
    await admin(`identity-provider set corp --console-url ${consoleUrl}`);
    const active = async () => JSON.parse(await admin("api-token ls -o json")).filter((it) => it.status === "active").length;
    const before = await active();
    const page = await open(browser, `${consoleUrl}signed-in?code=planted&state=planted`);
    await page.getByText("no sign-in in progress").waitFor();
    await page.goto(`${consoleUrl}workloads`);
    await page.getByRole("link", { name: "Sign in with corp" }).click();
    await enter(page, "ada");
    await page.waitForURL(`${consoleUrl}workloads`);
    assert.equal(await active(), before + 1);
    await admin(`secret set guarded --tenant shop --control-plane-only --from-file ${file}`);
    await page.goto(`${consoleUrl}secrets`);
    await page.locator("#secret").fill("guarded");
    await page.locator("#value").fill("other");
    for (const name of ["Set secret", "Confirm"]) await page.getByRole("button", { name }).click();
    await page.getByText("the console cannot set this secret").waitFor();
    await page.getByRole("button", { name: "Sign out" }).click();
    await page.getByRole("link", { name: "Sign in with corp" }).waitFor();
    assert.equal(await active(), before);
  });

  await step("while the provider is down, sessions, tokens and logout work", async () => {
    isDown = true;
    await other.fails(`login --device ${other.where}`, /cannot reach/);
    await admin("node ls");
    const env = { PALISADE_TOKEN: ada.token() };
    await ada.ok("auth whoami", { env });
    await ada.ok("logout");
    await ada.fails("auth whoami", /invalid, expired or revoked/, { env });
    await laptop.ok("auth whoami");
    await admin("signin-rule rm team.shop");
    await laptop.fails("auth whoami", /session has ended/);
  });
}
