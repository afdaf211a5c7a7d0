// Keeps a page current, and sends its forms. All markup comes from the server.

const REFRESH_PAUSE_MS = 400;
const RETRY_PAUSE_MS = 1000;
const ANSWER_TIME_MAX_MS = 15000;

const clocks = {};

export const find = (selector, root = document) => root.querySelector(selector);
const parse = (html) => new DOMParser().parseFromString(html, "text/html");
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const post = (url, fields) =>
  fetch(url, { method: "POST", body: new URLSearchParams(fields), headers: { "dashboard-key": localStorage.sessionKey } });

// A WebSocket cannot have own headers, so the key of the session travels as a subprotocol.
export const openSocket = (path) =>
  new WebSocket(location.origin.replace("http", "ws") + path, ["skep", localStorage.sessionKey]);

// Changes only the nodes that differ, so that focus, selection and scroll positions stay.
function morph(old, fresh) {
  if (old.nodeName === "DETAILS") fresh.open = old.open;
  if (old.isEqualNode(fresh)) return;
  // A link is never reused for another target, because the user may be about to press it.
  if (old.nodeName !== fresh.nodeName || old.getAttribute?.("href") !== fresh.getAttribute?.("href")) {
    old.replaceWith(fresh);
  } else if (old.nodeType === Node.TEXT_NODE) {
    old.data = fresh.data;
  } else if (!old.dataset.widget) {
    for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    const [olds, news] = [[...old.childNodes], [...fresh.childNodes]];
    // A widget is the last child, and stays in place when parts before it come or go.
    const widget = olds.at(-1)?.dataset?.widget ? olds.pop() : null;
    if (widget && news.at(-1)?.dataset?.widget) news.pop();
    news.forEach((child, place) => (olds[place] ? morph(olds[place], child) : old.insertBefore(child, widget)));
    olds.slice(news.length).forEach((child) => child.remove());
  }
}

// Shows clock times in the zone of the browser.
function localize(root) {
  for (const time of root.querySelectorAll("time[data-clock]")) {
    const second = time.dataset.clock === "seconds" ? "2-digit" : undefined;
    const parts = { weekday: "short", day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", second, hourCycle: "h23" };
    time.textContent = (clocks[time.dataset.clock] ??= new Intl.DateTimeFormat("en-GB", parts)).format(new Date(time.dateTime));
  }
  for (const input of root.querySelectorAll("input[data-at]")) {
    const at = new Date(Number(input.dataset.at));
    input.value = new Date(at - at.getTimezoneOffset() * 60000).toJSON()?.slice(0, 16) ?? "";
  }
  return root;
}

// The lines and requests of the timeline need the key of the session.
async function loadLogs() {
  const response = await fetch(location.href, { headers: { "dashboard-key": localStorage.sessionKey } });
  const logs = find("#logs", localize(parse(await response.text())));
  if (!find("#lines", logs)) throw new Error("the login has no key");
  find("#logs").replaceWith(logs);
  if (["#lines", "#requests"].includes(location.hash)) find(location.hash).scrollIntoView();
}

function startWidget() {
  const widget = find("[data-widget]");
  if (widget) import(`./${widget.dataset.widget}.js`);
}

async function logIn(secret) {
  const response = await post("/ui/login", { secret });
  const text = await response.text();
  if (response.status === 401) sessionStorage.removeItem("token");
  if (!response.ok) throw new Error(text);
  localStorage.sessionKey = text;
}

const REDIRECT = `${location.origin}/ui/login`;
const base64url = (bytes) => btoa(String.fromCharCode(...new Uint8Array(bytes))).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");

// Begins the code flow of OpenID Connect. Only this tab knows the verifier.
async function goToIssuer({ rule, issuer, url }) {
  const verifier = base64url(crypto.getRandomValues(new Uint8Array(32)));
  const state = base64url(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier)));
  const page = location.pathname === "/ui/login" ? "/" : location.href;
  sessionStorage.flow = JSON.stringify({ rule, issuer, verifier, state, page });
  // After a refusal, the provider must ask again, so that the user can choose another account.
  const again = find("[role=alert]").dataset.isRefusal ? "&max_age=0" : "";
  location.assign(`${url}${again}&${new URLSearchParams({ redirect_uri: REDIRECT, state, nonce: state, code_challenge: state })}`);
}

async function returnFromIssuer(answer) {
  const flow = JSON.parse(sessionStorage.flow ?? "{}");
  sessionStorage.removeItem("flow");
  history.replaceState(null, "", REDIRECT);
  if (answer.get("state") !== flow.state || (answer.get("iss") ?? flow.issuer) !== flow.issuer) {
    throw new Error("This tab has not begun that login. Press the button again.");
  }
  if (answer.has("error")) throw new Error(`The provider has refused the login: ${answer.get("error_description") ?? answer.get("error")}`);
  const headers = { "login-rule": flow.rule, "login-code": answer.get("code"), "login-verifier": flow.verifier, "login-redirect": REDIRECT };
  const response = await fetch("/ui/login/code", { method: "POST", headers });
  const text = await response.text();
  if (response.status === 401) find("[role=alert]").dataset.isRefusal = "yes";
  if (!response.ok) throw new Error(text);
  await logIn(text);
  sessionStorage.token = text;
  location.replace(flow.page);
}

let version = "";
async function refresh() {
  const url = location.href;
  const headers = { "dashboard-refresh": "1", "if-none-match": version };
  const response = await fetch(url, { headers, signal: AbortSignal.timeout(ANSWER_TIME_MAX_MS) });
  if (response.status === 401) {
    // The session has ended, so the next answer cannot have the reason.
    sessionStorage.refusal ||= find("[role=alert]", parse(await response.text()))?.textContent ?? "";
    // A manager forgets its sessions when it restarts.
    return sessionStorage.token && localStorage.sessionKey ? logIn(sessionStorage.token) : location.reload();
  }
  if (response.status === 304 || url !== location.href) return;
  const page = localize(parse(await response.text()));
  const focus = document.activeElement;
  morph(find("main"), find("main", page));
  if (!focus.isConnected) [...document.links].find((link) => link.href === focus.href)?.focus({ preventScroll: true });
  document.title = page.title;
  version = response.headers.get("etag");
  if (find("#logs .empty") && !find("main[data-live]")) location.reload();
  startWidget();
}

async function stayCurrent() {
  const offline = find("#offline");
  let answeredAt = Date.now();
  while (find("main[data-live]")) {
    await sleep(offline.hidden ? REFRESH_PAUSE_MS : RETRY_PAUSE_MS);
    if (document.hidden) continue;
    offline.hidden = await refresh().then(() => true, () => false);
    if (offline.hidden) answeredAt = Date.now();
    const seconds = Math.round((Date.now() - answeredAt) / 1000);
    find("span", offline).textContent = seconds < 120 ? `${seconds} seconds` : `${Math.round(seconds / 60)} minutes`;
  }
}

let noticeTimer;
function notify(text) {
  find("#notice").textContent = text;
  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(() => find("#notice").replaceChildren(), 5000 + 50 * text.length);
}

async function openDialog(url) {
  const form = find("main form", parse(await (await fetch(url)).text()));
  if (!form) return location.assign(url);
  find("dialog").replaceChildren(form);
  find("dialog").showModal();
  find("input[type=number]", form)?.select();
}

async function submit(form) {
  if (form.secret) {
    await logIn(form.secret.value);
    if (location.protocol === "https:") sessionStorage.token = form.secret.value;
    return location.pathname === "/ui/login" ? location.replace("/") : location.reload();
  }
  const response = await post(form.action, new FormData(form));
  if (response.status === 413) throw new Error("The value is longer than a variable can be. Store it in a secret.");
  const text = await response.text();
  if (!response.ok) throw new Error(text);
  if (!form.closest("dialog")) return location.assign(find("[data-cancel]", form).href);
  find("dialog").close();
  notify(text);
}

addEventListener("submit", async (event) => {
  const form = event.target;
  if (form.method !== "post") return;
  event.preventDefault();
  find("button:not(.issuer)", form).disabled = true;
  await submit(form).catch((error) => {
    const lost = "The dashboard did not answer. Check the result before you try again.";
    find("[role=alert]", form).textContent = error instanceof TypeError ? lost : error.message;
  });
  find("button:not(.issuer)", form).disabled = false;
});

addEventListener("click", async (event) => {
  const control = event.target.closest("a, button");
  if (control?.matches("[data-action]")) {
    event.preventDefault();
    openDialog(control.href).catch(() => notify("The dashboard does not answer."));
  } else if (control?.matches("dialog [data-cancel]")) {
    event.preventDefault();
    find("dialog").close();
  } else if (control?.dataset.rule) {
    goToIssuer(control.dataset);
  } else if (control?.id === "theme") {
    const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
    const next = (localStorage.theme || system) === "dark" ? "light" : "dark";
    document.documentElement.dataset.theme = localStorage.theme = next === system ? "" : next;
  } else if (control?.id === "logout") {
    localStorage.removeItem("sessionKey");
    sessionStorage.clear();
    await post("/ui/logout");
    location.assign("/");
  }
});

addEventListener("input", ({ target }) => {
  if (target.name === "replicas") find("output", target.form).value = target.value;
  if (target.matches("select, [data-flag]") && find("output", target.form)) {
    const chosen = [...target.form.querySelectorAll(":checked")];
    find("output", target.form).value = chosen.map((option) => option.dataset.flag ?? "").join("");
  }
  if (target.dataset.sets) target.form.elements[target.dataset.sets].value = target.value && new Date(target.value).getTime();
  if (target.name === "q") history.replaceState(null, "", `?${new URLSearchParams({ q: target.value })}`);
});

addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input, textarea") || !find("[name=q]")) return;
  event.preventDefault();
  find("[name=q]").focus();
});

if (find("[data-key]")) {
  localStorage.sessionKey = find("[data-key]").dataset.key;
  location.replace("/");
}
if (find("[name=secret]")) find("[role=alert]").textContent ||= sessionStorage.refusal ?? "";
sessionStorage.removeItem("refusal");
const answer = new URLSearchParams(location.search);
if (location.pathname === "/ui/login" && answer.has("state")) {
  returnFromIssuer(answer).catch((error) => (find("[role=alert]").textContent = error.message));
}
const section = find(".sidebar [aria-current]");
if (section) section.parentNode.scrollLeft = section.offsetLeft - innerWidth / 3;
localize(document);
// A copied address must show the same range later.
const address = new URL(location);
for (const { dataset } of document.querySelectorAll("input[data-sets]")) address.searchParams.set(dataset.sets, dataset.at);
if (find("input[data-sets]")) history.replaceState(null, "", address);
// A manager forgets its sessions when it restarts.
if (find("[name=secret]") && sessionStorage.token && localStorage.sessionKey && location.pathname !== "/ui/login") {
  logIn(sessionStorage.token).then(() => location.reload(), (error) => (find("[role=alert]").textContent = error.message));
}
if (find("#logs")) loadLogs().catch(() => (find("#logs .empty").textContent = "The dashboard did not send them. Reload the page, or log in again."));
startWidget();
stayCurrent();
