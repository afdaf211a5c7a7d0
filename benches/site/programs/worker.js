// A worker without a port, which asks the service `api` for work each second.
const ask = () => fetch("http://api:8000/jobs").then((response) => response.text());
setInterval(() => ask().catch((error) => console.error(error.message)), 1000);

process.on("SIGTERM", () => process.exit());
