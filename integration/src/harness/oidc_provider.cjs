// An OpenID Connect provider for tests: node oidc_provider.cjs PORT REDIRECT_URL CLIENT_SECRET
// NODE_PATH must contain the package oidc-provider. The accounts have no passwords.
"use strict";
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");

const GROUPS = { olga: ["staff", "backup-operators"], vera: ["staff"] };
const FORM = '<!DOCTYPE html><title>Sign in</title><form method="post"><input name="login"><button>Sign in</button></form>';
const [port, redirectUrl, clientSecret] = process.argv.slice(2);
const issuer = `http://127.0.0.1:${port}`;

function findAccount(_context, name) {
  const claims = { sub: name, email: `${name}@example.com`, email_verified: true, groups: GROUPS[name] };
  return Object.hasOwn(GROUPS, name) ? { accountId: name, claims: () => claims } : undefined;
}

// Shows the form, and then signs the account in and grants the requested scopes.
async function interact(provider, request, response) {
  const { params } = await provider.interactionDetails(request, response);
  if (request.method !== "POST") {
    response.setHeader("Content-Type", "text/html");
    response.end(FORM);
    return;
  }
  const accountId = new URLSearchParams(await text(request)).get("login");
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  await provider.interactionFinished(request, response, { login: { accountId }, consent: { grantId: await grant.save() } });
}

// Only `require` searches NODE_PATH, but the package is an ES module.
import(require.resolve("oidc-provider")).then(({ default: Provider }) => {
  const provider = new Provider(issuer, {
    clients: [{ client_id: "holdfast", client_secret: clientSecret, redirect_uris: [redirectUrl] }],
    claims: { email: ["email", "email_verified"], groups: ["groups"] },
    features: { devInteractions: { enabled: false } },
    pkce: { required: () => true },
    findAccount,
  });
  const handle = provider.callback();
  const server = createServer((request, response) => {
    if (!request.url.startsWith("/interaction/")) {
      handle(request, response);
      return;
    }
    interact(provider, request, response).catch((error) => response.writeHead(400).end(String(error)));
  });
  server.listen(Number(port), "127.0.0.1", () => console.log(`listening at ${issuer}`));
});
