// The server of the uploads. Like many applications, it closes its port at the stop signal, but a timer
// keeps its process alive.
import { open, readFile, writeFile } from "node:fs/promises";
import { createServer } from "node:http";

async function answer(request) {
  const id = request.url.match(/^\/uploads\/(\d+)$/)?.[1];
  if (id === undefined) return process.env.VERSION;
  const folder = `/uploads/${id % 256}`;
  if (request.method !== "PUT") return readFile(`${folder}/${id}`);
  await writeFile(`${folder}/${id}`, request, { flush: true });
  await using entries = await open(folder);
  await entries.sync();
  return "stored";
}

const server = createServer(async (request, response) => {
  try {
    response.end(await answer(request));
  } catch (error) {
    response.statusCode = error.code === "ENOENT" ? 404 : 500;
    response.end(error.message);
  }
}).listen(8000);

setInterval(() => console.log(`memory in use: ${process.memoryUsage.rss()}`), 60_000);
process.on("SIGTERM", () => server.close());
