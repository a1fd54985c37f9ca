// Runs the program as a child process of a test.
import { spawn } from "node:child_process";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

const TIMEOUT_MS = 60_000;

/** Returns the first true result of `probe`. An exception counts as a false one. */
export async function until(what, probe) {
  const deadline = Date.now() + TIMEOUT_MS;
  let cause;
  while (Date.now() < deadline) {
    try {
      const result = await probe();
      if (result) return result;
    } catch (error) {
      cause = error;
    }
    await sleep(20);
  }
  throw new Error(`timed out waiting for ${what}`, { cause });
}

export async function call(url, method, ...params) {
  const body = JSON.stringify({ jsonrpc: "2.0", id: 1, method, params });
  const response = await fetch(url, { method: "POST", headers: { "content-type": "application/json" }, body });
  const { result, error } = await response.json();
  if (error) throw new Error(`${method}: ${error.message}`);
  return result;
}

/** Starts a node, calls `action` with its output so far once it is ready, and stops it. With `-o json`, the output has the `banner`. */
export async function withNode(binary, flags, env, action) {
  const child = spawn(binary, flags.map(String), { env: { ...process.env, ...env }, stdio: ["ignore", "pipe", "pipe"] });
  const closed = once(child, "close");
  const output = { stdout: "", stderr: "" };
  for (const name of ["stdout", "stderr"]) child[name].setEncoding("utf8").on("data", (text) => (output[name] += text));
  try {
    await until("the banner", () => child.exitCode !== null || output.stdout.includes("Listening on") || (output.banner = JSON.parse(output.stdout)));
    if (child.exitCode !== null) throw new Error(`${flags.join(" ")} exited with status ${child.exitCode}`);
    return await action(output);
  } catch (error) {
    console.error(output.stderr.slice(-4000));
    throw error;
  } finally {
    child.kill("SIGINT");
    await closed;
  }
}
