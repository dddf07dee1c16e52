// /etc/nginx/affinity.js
async function route(s) {
    try {
        const reply = await ngx.fetch("http://127.0.0.1:8082/route/game", {headers: {"X-Affinity-Key": s.remoteAddress}});
        if (reply.ok) s.variables.backend = reply.headers.get("X-Affinity-Backend");
    } catch (error) {
        s.warn(`no affinity agent: ${error}`);
    }
    s.done();
}
export default {route};
