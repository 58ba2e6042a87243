// Signs in, selects the first namespace and starts the application.

import { render } from "preact";
import { isAllowed } from "./api/access";
import { monitorConnection } from "./api/connection";
import { PODS } from "./api/resources";
import { session, signedOut, signIn } from "./api/session";
import { App } from "./App";
import { scope, startRouter } from "./router";
import "./styles/base.css";
import "./styles/layout.css";
import "./styles/components.css";
import "./styles/pages.css";

async function firstNamespace() {
  const current = session();
  if (!current) return "";
  const chosen = sessionStorage.getItem("namespace") ?? current.namespace;
  return chosen ?? ((await isAllowed("list", PODS)) ? "" : "default");
}

async function main() {
  await signIn();
  signedOut.set(!session());
  scope.set(await firstNamespace());
  scope.subscribe(() => sessionStorage.setItem("namespace", scope.value));
  startRouter();
  render(<App />, document.body);
  await monitorConnection();
}

void main();
