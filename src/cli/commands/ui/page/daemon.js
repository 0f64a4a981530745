// Requests to `vxmesh ui`, which passes them on to the daemon.

/** @template T @param {string} route @param {Record<string, string>} parameters @returns {Promise<T>} */
export async function ask(route, parameters) {
  const answer = await fetch(`${route}?${new URLSearchParams(parameters)}`).catch(() => null);
  if (!answer || answer.status === 404) throw new Error("`vxmesh ui` has stopped: start it again and open the new URL");
  const body = await answer.json();
  if (!answer.ok) throw new Error(body.message);
  return body;
}

/** @param {unknown} error */
export const messageOf = error => (error instanceof Error ? error.message : String(error));
