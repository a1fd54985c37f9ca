// Takes a client's tracer and returns the functions that the library calls. What one of them throws ends the tracing and
// is told as geth tells it. The result comes in an array, a failure as text.
(function (tracer) {
    let failure;
    const call = (name, ...values) => {
        if (failure !== undefined) return undefined;
        try {
            return tracer[name](...values);
        } catch (error) {
            failure = `${error}    in server-side tracer function '${name}'`;
        }
    };
    const has = (name) => typeof tracer[name] === "function";
    const functions = {};
    for (const name of ["step", "fault", "enter", "exit"]) {
        if (has(name)) functions[name] = (first, second) => call(name, first, second);
    }
    if (has("enter") !== has("exit")) {
        failure = "trace object must expose either both or none of enter() and exit()";
    }
    if (has("setup")) {
        // geth hands the settings over as text, other nodes as an object: this is both.
        functions.setup = (settings) => {
            const text = new String(JSON.stringify(settings ?? {}));
            call("setup", Object.assign(text, settings));
        };
    }
    if (has("result")) {
        functions.result = (context, state) => {
            const result = call("result", context, state);
            return failure ?? [result];
        };
    }
    return functions;
})
