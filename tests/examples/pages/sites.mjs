// The site that SITE names, with its store and nginx. The working directory is examples/chat-nextjs.

import { writeFileSync } from "node:fs";
import { join } from "node:path";

import { bundlePage, HTML } from "../../../examples/chat-nextjs/test/hooks/bundle.mjs";
import { kill, startNode, twoFreePorts } from "../../../examples/chat-nextjs/test/servers.mjs";

export const { SITE, FOLDER, WEB_PYTHON } = process.env;

const uvicorn = (app) => (servers, port) => {
  const command = ["-m", "uvicorn", app, "--host", "localhost", "--port", port];
  return servers.startServer(WEB_PYTHON, command, `http://localhost:${port}/docs`);
};
const next = (servers, port) => servers.startChat(port);

/** How each app starts, the cookie that names its user, and what precedes a chat's id in its URL. */
const SITES = {
  python: { start: uvicorn("chat:app"), cookie: "user", path: "/#" },
  manual: { start: uvicorn("manual:app"), cookie: "user", path: "/#" },
  nextjs: { start: next, cookie: "guest", path: "/chat/" },
  useLiveChat: { start: next, cookie: "guest", path: "/hook/" },
};

export async function startSite() {
  const { start, cookie, path } = SITES[SITE];
  const servers = await startNode();
  const [appPort, port] = await twoFreePorts();
  const origin = `http://localhost:${port}`;
  let app = await start(servers, appPort);

  writeFileSync(join(FOLDER, "page.html"), HTML);
  writeFileSync(join(FOLDER, "page.js"), SITE === "useLiveChat" ? bundlePage() : "");
  writeFileSync(join(FOLDER, "nginx.conf"), nginxSettings(port, appPort));
  const nginx = ["-p", FOLDER, "-e", "stderr", "-c", "nginx.conf"];
  await servers.startServer("nginx", nginx, `${origin}/page.js`);

  return {
    ...servers,
    urlOf: (chatId) => origin + path + chatId,
    signIn: (profile, value) => profile.addCookies([{ name: cookie, value, url: origin }]),
    killApp: () => kill(app),
    startApp: async () => void (app = await start(servers, appPort)),
  };
}

/** The defaults of nginx, and so HTTP/1.1 with its six connections. */
function nginxSettings(port, appPort) {
  const kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
  return `daemon off; master_process off; pid pid; events {}
    http {
      access_log off; types { text/html html; text/javascript js; }
      ${kinds.map((kind) => `${kind}_temp_path ${kind};`).join(" ")}
      server {
        listen 127.0.0.1:${port}; root .;
        location /hook/ { try_files /page.html =404; }
        location = /page.js {}
        location / { proxy_pass http://localhost:${appPort}; proxy_set_header Host $http_host; }
      }
    }`;
}
