// A web server without data. With BUG=hang or BUG=fail, it breaks /orders, and still passes its health check.
import { createServer } from "node:http";

const server = createServer((request, response) => {
  const bug = request.url.startsWith("/orders/") ? process.env.BUG : "none";
  if (bug === "hang") return;
  response.statusCode = bug === "fail" ? 500 : 200;
  response.end(process.env.VERSION);
}).listen(8000);

process.on("SIGTERM", () => server.close());
