// The njs script of api-keys.conf: passes a request on to the members only if its client may call every method in it.

/**
 * The part of njs's request object that is used here.
 * @typedef {object} NginxRequest
 * @property {string | undefined} requestText
 * @property {Record<string, string>} variables
 * @property {(status: number, body: string) => void} return
 * @property {(uri: string) => void} internalRedirect
 */

/**
 * Responds with a JSON-RPC error.
 * @param {NginxRequest} request
 * @param {number} status
 * @param {unknown} id
 * @param {number} code
 * @param {string} message
 */
function refuse(request, status, id, code, message) {
  request.return(status, JSON.stringify({ jsonrpc: "2.0", id: id ?? null, error: { code, message } }));
}

/**
 * Checks a call or a batch. One forbidden call refuses the whole batch.
 * @param {NginxRequest} request
 */
function check(request) {
  let body;
  try {
    body = JSON.parse(request.requestText ?? "");
  } catch (error) {
    return refuse(request, 400, null, -32700, String(error));
  }
  const calls = Array.isArray(body) ? body : [body];
  if (calls.length > Number(request.variables.batch_max)) {
    return refuse(request, 413, null, -32005, `a batch may have ${request.variables.batch_max} calls`);
  }
  const allowed = new RegExp(`^(?:${request.variables.methods})$`);
  const at = calls.findIndex((call) => !call || typeof call.method !== "string" || !allowed.test(call.method));
  if (at >= 0) {
    return refuse(request, 403, calls[at] && calls[at].id, -32601, "this API key may not call the method");
  }
  request.internalRedirect("/members");
}

export default { check };
