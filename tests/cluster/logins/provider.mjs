// An OpenID provider for people, and the issuer of a pipeline's runner below /actions.
// Usage: node provider.mjs ORIGIN CERTIFICATE KEY REDIRECT_URL...    It must lie beside node_modules.
import { generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";

const [origin, certificate, key, ...redirects] = process.argv.slice(2);
const newKey = () => ({ kid: randomUUID(), ...generateKeyPairSync("rsa", { modulusLength: 2048 }) });

// Any password works. With these settings, only the answer of `userinfo` has the email and the groups.
const people = new Provider(origin, {
  clients: [{ client_id: "skep", client_secret: "a secret/+&", redirect_uris: redirects }],
  claims: { email: ["email", "email_verified"], groups: ["groups"] },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@example.com`, email_verified: true, groups: [sub.split("-")[0], "all"] }),
  }),
}).callback();

const iss = `${origin}/actions`;
let signer = newKey();
// After a rotation, the first request for the keys fails.
let lapses = 0;
const runner = {
  "/actions/.well-known/openid-configuration": () => ({ issuer: iss, jwks_uri: `${iss}/keys` }),
  "/actions/keys": () => ({ keys: [{ kid: signer.kid, ...signer.publicKey.export({ format: "jwk" }) }] }),
  "/actions/rotate": () => ([signer, lapses] = [newKey(), 1])[0].kid,
  "/actions/token": (query, headers) => {
    if (headers.authorization !== "Bearer runner-secret") return {};
    const [iat, ref] = [Math.floor(Date.now() / 1000), `refs/heads/${query.get("branch")}`];
    const job = { sub: `repo:acme/shop:ref:${ref}`, repository_id: "123", ref, workflow_ref: `acme/shop/deploy.yml@${ref}` };
    const parts = [{ alg: "RS256", kid: signer.kid }, { iss, aud: query.get("audience"), iat, exp: iat + 300, ...job }];
    const text = parts.map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
    return { value: `${text}.${sign("sha256", Buffer.from(text), signer.privateKey).toString("base64url")}` };
  },
};

createServer({ cert: readFileSync(certificate), key: readFileSync(key) }, (request, response) => {
  const url = new URL(request.url, origin);
  // The pages would load a font from another server.
  response.setHeader("content-security-policy", "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'");
  if (url.pathname === "/actions/keys" && lapses-- > 0) response.writeHead(503).end();
  else if (runner[url.pathname]) response.end(JSON.stringify(runner[url.pathname](url.searchParams, request.headers)));
  else people(request, response);
}).listen(new URL(origin).port);
