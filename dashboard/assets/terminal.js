// Connects a terminal to a program in a task. `src/terminal.rs` describes the messages.
import { find, openSocket } from "./page.js";
import { FitAddon } from "./addon-fit.mjs";
import { Terminal } from "./xterm.mjs";

const INPUT_BYTES_MAX = 16384;

const [screen, form, status] = ["#terminal", "#connect", "#status"].map((selector) => find(selector));
const fontFamily = getComputedStyle(screen).getPropertyValue("--mono");
const terminal = new Terminal({ fontFamily, fontSize: 13, scrollback: 5000, theme: { background: "#0d0f12" } });
const fit = new FitAddon();
let socket;

const send = (data) => socket?.readyState === WebSocket.OPEN && socket.send(data);
const size = () => ({ rows: terminal.rows, columns: terminal.cols });

function connect() {
  if (socket) socket.onclose = socket.onmessage = null;
  socket?.close();
  socket = openSocket(screen.dataset.socket);
  socket.binaryType = "arraybuffer";
  let reason = "The connection is lost.";
  status.textContent = "Connecting…";
  socket.onopen = () => send(JSON.stringify({ start: { size: size(), command: form.command.value } }));
  socket.onclose = () => (status.textContent = reason);
  socket.onmessage = ({ data }) => {
    if (typeof data === "string") return (reason = data);
    status.textContent = "Connected. Shift+Esc leaves the terminal.";
    terminal.write(new Uint8Array(data), () => send('"shown"'));
  };
  terminal.reset();
  terminal.focus();
}

terminal.loadAddon(fit);
terminal.open(screen);
fit.fit();
new ResizeObserver(() => fit.fit()).observe(screen);
let resizeTimer;
terminal.onResize(() => {
  clearTimeout(resizeTimer);
  resizeTimer = setTimeout(() => send(JSON.stringify({ resize: size() })), 200);
});
terminal.onData((text) => {
  const bytes = new TextEncoder().encode(text);
  for (let at = 0; at < bytes.length; at += INPUT_BYTES_MAX) send(bytes.subarray(at, at + INPUT_BYTES_MAX));
});
terminal.attachCustomKeyEventHandler(({ key, shiftKey }) => {
  const leaves = key === "Escape" && shiftKey;
  if (leaves) form.command.focus();
  return !leaves;
});
form.onsubmit = (event) => {
  event.preventDefault();
  connect();
};
connect();
