// The fallback uses the agent's hash: `session_flow` in flows/session.py, and `_rendezvous` in backends/policy.py.

// Returns the BLAKE2s digest of 6 bytes as a number, for at most one block (RFC 7693). njs has only the SHA family.
function blake2s(data) {
    const permutations = "0123456789abcdefea489fd61c02b753b8c052fdae3671947931dcbe265a40f8905724afe1bc683d" +
        "2c6a0b834d75fe19c51fed4a0763928bdb7ec13950f4862a6fe9b308c2d714a5a2847615fb9e3cd0";
    const rotate = (word, bits) => word >>> bits | word << 32 - bits;
    const initial = [2, 3, 5, 7, 11, 13, 17, 19].map(prime => Math.sqrt(prime) % 1 * 2 ** 32 | 0);
    const block = Buffer.concat([data], 64);
    const v = initial.concat(initial);
    v[0] ^= 0x01010006;
    v[12] ^= data.length;
    v[14] = ~v[14];
    const state = v.slice(0, 2);
    for (let step = 0; step < 160; step++) {
        const a = step >> 1 & 3, shift = step >> 3 & 1, isOdd = step & 1;
        const b = 4 + (a + shift) % 4, c = 8 + (a + 2 * shift) % 4, d = 12 + (a + 3 * shift) % 4;
        v[a] = v[a] + v[b] + block.readInt32LE(4 * parseInt(permutations[step], 16)) | 0;
        v[d] = rotate(v[d] ^ v[a], isOdd ? 8 : 16);
        v[c] = v[c] + v[d] | 0;
        v[b] = rotate(v[b] ^ v[c], isOdd ? 7 : 12);
    }
    const digest = Buffer.alloc(8);
    state.forEach((word, i) => digest.writeInt32LE(word ^ v[i] ^ v[i + 8], 4 * i));
    return digest.readUIntBE(0, 6);
}

// Returns the weights of the addresses in the configuration.
function readWeights(s, settings) {
    const weights = {};
    for (let number = 0; ; number++) {
        s.variables.rocinante__number = String(number);
        const fields = s.variables[settings.listVariable].split(" ");
        if (!fields[0]) return weights;
        weights[fields[0]] = Number(fields[1]);
    }
}

// Returns the backends for new clients from the route directory (route_directory.py), or else `listed`.
function listCandidates(settings, listed) {
    let routes;
    try {
        routes = require("fs").readdirSync(settings.directory).map(name => name.match(/^not-(.+)@(.+)@/)).filter(Boolean);
    } catch (error) {
        return listed;
    }
    // A directory that knows no backend of the configuration is outdated.
    if (listed.length && !routes.some(route => listed.includes(route[1]))) return listed;
    return routes.map(route => route[2]).filter((backend, index, all) => all.indexOf(backend) === index);
}

// Returns the backends in the order in which the agent would choose them for a client.
function sortByHash(s, settings, client) {
    const hash = require("crypto").createHash("sha256").update(`${settings.name}\0${client}`).digest();
    const seed = Buffer.concat([Buffer.from([255]), hash.slice(0, 15)]);
    const weights = readWeights(s, settings);
    const scores = {};
    listCandidates(settings, Object.keys(weights)).forEach(backend => {
        const port = Buffer.from([getPort(backend) >> 8, getPort(backend) & 255]);
        const uniform = (blake2s(Buffer.concat([seed, packAddress(getHost(backend)), port])) + 0.5) / 2 ** 48;
        scores[backend] = -(weights[backend] || settings.resolvedWeight) / Math.log(uniform);
    });
    return Object.keys(scores).sort((one, other) => scores[other] - scores[one]);
}
