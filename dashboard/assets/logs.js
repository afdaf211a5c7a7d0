// Shows a log. The page asks for each batch after it has painted the last one, so a flood waits in the server.
import { find, openSocket } from "./page.js";

// Above these limits, the oldest batches leave the page.
const LINES_MAX = 3000;
const LETTERS_MAX = 1e6;

const [log, search, follow, status] = ["#log", "[name=q]", "#follow", "#status"].map((selector) => find(selector));
const clock = new Intl.DateTimeFormat("sv", { dateStyle: "short", timeStyle: "medium" });
const element = (name, textContent) => Object.assign(document.createElement(name), { textContent });
const isAtEnd = () => log.scrollHeight - log.scrollTop - log.clientHeight < 30;
let socket, timer;

function row({ at, source, parts }) {
  const line = element("div", "");
  const text = parts.map(([, part]) => part).join("");
  const start = search.value ? text.toLowerCase().indexOf(search.value.toLowerCase()) : -1;
  const end = start + search.value.length;
  const colored = ([color, part]) => (color === null ? part : Object.assign(element("i", part), { className: `color${color}` }));
  line.append(element("span", `${clock.format(at)} ${source}  `));
  line.append(...(start < 0 ? parts.map(colored) : [text.slice(0, start), element("mark", text.slice(start, end)), text.slice(end)]));
  return line;
}

function show({ lines, skipped, warning }) {
  const batch = element("div", "");
  if (skipped) batch.append(element("em", `${skipped} lines skipped. Search, or use skep service logs.\n`));
  batch.append(...lines.map(row));
  if (warning) batch.append(element("em", warning));
  batch.letters = batch.textContent.length;
  if (batch.letters) log.append(batch);
  let [count, letters] = [0, 0];
  for (const old of [...log.children].reverse()) {
    count += old.childElementCount;
    letters += old.letters;
    if (old !== batch && (count > LINES_MAX || letters > LETTERS_MAX)) old.remove();
  }
  if (follow.checked) log.scrollTop = log.scrollHeight;
  status.textContent = count ? "" : search.value ? "No line matches among the newest 100,000 of each task. The timeline searches older ones." : "No output yet.";
}

function askForMore() {
  if (follow.checked && socket.readyState === WebSocket.OPEN) socket.send("more");
}

function connect() {
  const own = (socket = openSocket(`${log.dataset.socket}&${new URLSearchParams({ q: search.value })}`));
  let isFirst = true;
  let reason = "The connection is lost.";
  own.onmessage = ({ data }) => {
    const batch = JSON.parse(data);
    if (batch.error) return (reason = batch.error);
    if (isFirst) log.replaceChildren();
    isFirst = false;
    const begun = performance.now();
    show(batch);
    // The pause leaves most of a slow device's time to its user.
    requestAnimationFrame(() => setTimeout(askForMore, Math.min(2000, 4 * (performance.now() - begun))));
  };
  own.onclose = ({ code }) => {
    if (code === 1000) return;
    status.textContent = `${reason} Reconnecting…`;
    reconnectAfter(2000);
  };
}

function reconnectAfter(ms) {
  socket.onclose = socket.onmessage = null;
  socket.close();
  clearTimeout(timer);
  timer = setTimeout(connect, ms);
}

search.oninput = () => {
  follow.checked = true;
  reconnectAfter(250);
};
log.onscroll = () => {
  if (!isAtEnd()) follow.checked = false;
};
follow.onchange = () => {
  if (follow.checked) log.scrollTop = log.scrollHeight;
  askForMore();
};
connect();
