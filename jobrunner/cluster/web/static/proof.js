// Whether the program at an address is a server of this page's cluster. access/proof.py describes the exchange.

const TIMEOUT_MS = 2000;

const ask = (url) => fetch(url, { credentials: "omit", signal: AbortSignal.timeout(TIMEOUT_MS) }).then((response) => response.json());

const encode = (text) => new TextEncoder().encode(text);
const hex = (buffer) => [...new Uint8Array(buffer)].map((byte) => byte.toString(16).padStart(2, "0")).join("");
const portOf = (url) => Number(url.port || (url.protocol === "https:" ? 443 : 80));

// From the server that has just sent this page. It has no time limit, because no later server could be trusted for it.
const issued = fetch("proof", { credentials: "omit" }).then((response) => response.json()).catch(() => null);

// Return "ours", "other" for any other program, or "none" if nothing responds. `base` is the URL of a start page.
export async function identityAt(base) {
  const own = await issued;
  const challenge = hex(crypto.getRandomValues(new Uint8Array(16)));
  const url = new URL(`proof?${new URLSearchParams({ name: own?.name, challenge })}`, base);
  const response = await ask(url).catch(() => null);
  if (!response?.answer) return "none";
  // TLS has proven the server. Without TLS, browsers sign only on localhost, and the network sees the session anyway.
  if (url.protocol === "https:" || !crypto.subtle) return "ours";
  if (!own) return "other";

  // Behind a proxy or a tunnel, the server's port is not the one that the browser uses.
  const isDirect = own.port === portOf(location);
  if (isDirect && response.port !== portOf(url)) return "other";
  const key = await crypto.subtle.importKey("raw", encode(own.key), { name: "HMAC", hash: "SHA-256" }, false, ["sign"]);
  const expected = hex(await crypto.subtle.sign("HMAC", key, encode(`${challenge} ${response.port}`)));
  return response.answer === expected ? "ours" : "other";
}
