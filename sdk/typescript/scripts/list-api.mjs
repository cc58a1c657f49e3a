// Prints the public API of the compiled package in the directory argv[2], in the format of checks/compat/check-api.sh.
import { readFileSync } from "node:fs";
import { join, resolve } from "node:path";
import process from "node:process";

import ts from "typescript";

// The direction in which values of a type travel. An input type may be widened, and an output type narrowed.
const INPUT = "accepts";
const OUTPUT = "returns";
const opposite = (direction) => (direction === INPUT ? OUTPUT : INPUT);
// Their type arguments depend on the compiler's version.
const BYTE_ARRAYS = ["Buffer", "Uint8Array"];

const root = resolve(process.argv[2]);
const manifest = JSON.parse(readFileSync(join(root, "package.json"), "utf8"));
const entryPoints = Object.entries(manifest.exports)
    .filter(([, file]) => file.endsWith(".js"))
    .map(([path, file]) => [join(manifest.name, path), join(root, file.replace(/\.js$/, ".d.ts"))]);

const { config } = ts.readConfigFile(join(root, "tsconfig.json"), ts.sys.readFile);
const { options } = ts.parseJsonConfigFileContent(config, ts.sys, root);
const program = ts.createProgram(
    entryPoints.map(([, file]) => file),
    { ...options, typeRoots: [join(root, "node_modules/@types")] },
);
const checker = program.getTypeChecker();

const lines = new Set();
/** The directions in which each class and interface has been listed. */
const listed = new Map();
/** The type aliases that the SDK returns values of. */
const outputAliases = new Set();

const add = (subject, fact) => lines.add(`${subject} | ${fact}`);
const isDeclaredIn = (symbol, directory) =>
    symbol?.declarations?.[0]?.getSourceFile().fileName.startsWith(join(root, directory)) ?? false;
const isHandwritten = (symbol) => isDeclaredIn(symbol, "dist/") && !isDeclaredIn(symbol, "dist/generated/");
const modifiers = (declaration) => (declaration ? ts.getCombinedModifierFlags(declaration) : 0);
const isPublic = (declaration) =>
    !(modifiers(declaration) & ts.ModifierFlags.NonPublicAccessibilityModifier) &&
    !(declaration?.name && ts.isPrivateIdentifier(declaration.name));

/** Lists the type of a parameter, property or result, with separate facts for each alternative of a union. */
function addValue(subject, type, direction) {
    for (const part of type.isUnion() ? type.types : [type]) {
        if (direction === OUTPUT && part.isLiteral()) {
            // Like an enum, a set of literals may grow.
            add(subject, `can be ${checker.typeToString(part)}`);
            add(subject, `${direction} ${typeof part.value}`);
        } else {
            const variant = type.isUnion() && direction === INPUT ? variantName(part) : "";
            add(subject, `${direction} ${describe(subject + variant, part, direction)}`);
        }
    }
}

/** Distinguishes the object literal types of a union by their required properties, so that the union may grow. */
function variantName(type) {
    if (!(type.objectFlags & ts.ObjectFlags.Anonymous)) return "";
    const required = type.getProperties().filter((property) => !(property.flags & ts.SymbolFlags.Optional));
    return required.length > 0 ? `{${required.map((property) => property.name).sort()}}` : "";
}

/** Returns the name of a type, and lists its members and type arguments. Aliases are expanded. */
function describe(subject, type, direction) {
    if (direction === OUTPUT) outputAliases.add(type.aliasSymbol);
    if (type.flags & ts.TypeFlags.BooleanLiteral && direction === OUTPUT) return "boolean";
    if (type.isTypeParameter()) {
        const constraint = type.getConstraint();
        return constraint && !type.isThisType ? `T extends ${checker.typeToString(constraint)}` : "T";
    }
    if (type.aliasSymbol && !isHandwritten(type.aliasSymbol) && !isHandwritten(type.symbol) && !hasOwnArgument(type)) {
        return checker.typeToString(type, undefined, ts.TypeFormatFlags.NoTruncation);
    }
    if (!(type.flags & ts.TypeFlags.Object) && !type.isIntersection()) {
        return checker.typeToString(type, undefined, ts.TypeFormatFlags.NoTruncation);
    }

    const isTuple = checker.isTupleType(type);
    if (!isTuple && !(type.symbol?.flags & (ts.SymbolFlags.Class | ts.SymbolFlags.Interface))) {
        addMembers(subject, type, direction);
        return type.getCallSignatures().length > 0 ? "function" : "object";
    }
    if (isHandwritten(type.symbol)) addNamedType(type.symbol, direction);
    if (type.objectFlags & ts.ObjectFlags.Reference && !BYTE_ARRAYS.includes(type.symbol?.name)) {
        const typeArguments = checker.getTypeArguments(type).slice(0, type.target.typeParameters?.length ?? 0);
        const name = isTuple ? "tuple" : type.symbol.name;
        typeArguments.forEach((argument, index) => addValue(`${subject}<${name} ${index}>`, argument, direction));
    }
    return isTuple ? `tuple of ${checker.getTypeArguments(type).length}` : type.symbol.name;
}

/** Returns whether a type such as `Omit<Options, "key">` is derived from a type of the SDK. */
function hasOwnArgument(type) {
    return type.aliasTypeArguments?.some((argument) => isHandwritten(argument.aliasSymbol ?? argument.symbol)) ?? false;
}

function addNamedType(symbol, direction) {
    // Programs obtain instances of a class from the SDK, even if they pass them back.
    if (symbol.flags & ts.SymbolFlags.Class) direction = OUTPUT;
    const directions = listed.get(symbol) ?? new Set();
    if (directions.has(direction)) return;
    listed.set(symbol, directions.add(direction));

    const type = checker.getDeclaredTypeOfSymbol(symbol);
    addMembers(symbol.name, type, direction);
    if (symbol.flags & ts.SymbolFlags.Class) {
        for (let [base] = type.getBaseTypes(); base; [base] = base.getBaseTypes() ?? []) {
            add(symbol.name, `extends ${base.symbol.name}`);
        }
    }
}

function addMembers(subject, type, direction) {
    add(subject, "exists");
    addSignatures(subject, type.getCallSignatures(), direction);
    for (const index of checker.getIndexInfosOfType(type)) {
        addValue(`${subject}[${checker.typeToString(index.keyType)}]`, index.type, direction);
    }
    for (const property of type.getProperties()) {
        const declaration = property.declarations?.[0];
        if (property.name === "prototype" || !isPublic(declaration)) continue;
        // Members that are inherited from a library depend on its version.
        if (declaration && !isHandwritten(property)) continue;
        // The internal name of a member such as [Symbol.asyncIterator] ends with an unstable number.
        const name = property.name.replace(/^__@(\w+)@\d+$/, "[Symbol.$1]");
        const member = `${subject}.${name}`;
        add(member, "exists");
        if (direction === INPUT && !(property.flags & ts.SymbolFlags.Optional)) add(subject, `requires ${name}`);
        addValue(member, checker.getTypeOfSymbol(property), direction);
    }
}

/** Lists the signatures of a function that the SDK provides (OUTPUT), or of a callback that it takes (INPUT). */
function addSignatures(name, signatures, direction) {
    signatures.forEach((signature, overload) => {
        const subject = overload === 0 ? name : `${name}#${overload}`;
        add(subject, "is callable");
        signature.parameters.forEach((parameter, position) => {
            const declaration = parameter.valueDeclaration;
            const isRest = ts.isRestParameter(declaration);
            if (direction === OUTPUT && !isRest && !checker.isOptionalParameter(declaration)) {
                add(subject, `requires argument ${position}`);
            }
            const argument = `${subject}(${isRest ? "..." : ""}${position})`;
            add(argument, "exists");
            addValue(argument, checker.getTypeOfSymbol(parameter), opposite(direction));
        });
        add(`${subject}()`, "exists");
        addValue(`${subject}()`, signature.getReturnType(), direction);
    });
}

function addExportedValue(symbol) {
    const type = checker.getTypeOfSymbol(symbol);
    if (!(symbol.flags & ts.SymbolFlags.Class)) return addValue(symbol.name, type, OUTPUT);
    addNamedType(symbol, OUTPUT);
    addMembers(`typeof ${symbol.name}`, type, OUTPUT);
    const constructors = type.getConstructSignatures().filter(({ declaration }) => isPublic(declaration));
    addSignatures(`new ${symbol.name}`, constructors, OUTPUT);
}

const exportedTypes = [];
for (const [entryPoint, file] of entryPoints) {
    add(entryPoint, "exists");
    for (const exported of checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(file)))) {
        const isAlias = exported.flags & ts.SymbolFlags.Alias;
        const symbol = isAlias ? checker.getAliasedSymbol(exported) : exported;
        // `export *` of generated code has no alias. The protobuf descriptors cover its names.
        if (!isAlias && !isHandwritten(symbol)) {
            add(entryPoint, `exports all of ${symbol.declarations[0].getSourceFile().fileName.split("/").pop()}`);
            continue;
        }
        const isTypeOnly = exported.declarations.some(ts.isTypeOnlyExportDeclaration);
        const isValue = symbol.flags & ts.SymbolFlags.Value && !isTypeOnly;
        if (isValue) add(entryPoint, `exports the value ${exported.name}`);
        if (symbol.flags & ts.SymbolFlags.Type) add(entryPoint, `exports the type ${exported.name}`);

        if (!isHandwritten(symbol)) continue;
        if (isValue) addExportedValue(symbol);
        else exportedTypes.push(symbol);
    }
}
for (const symbol of exportedTypes.filter((symbol) => !listed.has(symbol))) {
    const type = checker.getDeclaredTypeOfSymbol(symbol);
    if (symbol.flags & ts.SymbolFlags.TypeAlias) {
        addValue(symbol.name, type, outputAliases.has(symbol) ? OUTPUT : INPUT);
    } else {
        [INPUT, OUTPUT].forEach((direction) => addNamedType(symbol, direction));
    }
}
process.stdout.write([...lines].sort().join("\n") + "\n");
