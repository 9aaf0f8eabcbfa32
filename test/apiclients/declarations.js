// usage: node declarations.js INDEX.d.ts
// Prints a program that compiles only if the installed flotilla-kv accepts what a release's
// declarations did. NODE_PATH must have the package "typescript".
//
// Classes with private members cannot be compared between two packages. So each declaration is
// copied, and the names inside it refer to the installed package, as they do in a user's program.

const ts = require("typescript");

const program = ts.createProgram([process.argv[2]], { types: [] });
const checker = program.getTypeChecker();
const index = checker.getSymbolAtLocation(program.getSourceFile(process.argv[2]));
const exported = checker.getExportsOfModule(index);

const texts = (nodes = []) => nodes.map((node) => node.getText()).join(", ");
const signature = ({ typeParameters, parameters }) =>
  `${typeParameters ? `<${texts(typeParameters)}>` : ""}(${texts(parameters)})`;
const functionType = (node) => `${signature(node)} => ${node.type.getText()}`;
const assignable = (from, to) => `(value: ${from}): ${to} => value;`;

const isPublic = (member) =>
  member.name &&
  !ts.isPrivateIdentifier(member.name) &&
  !(ts.getCombinedModifierFlags(member) & ts.ModifierFlags.NonPublicAccessibilityModifier);

/** Methods become properties, because the compiler lets a method narrow its parameters. */
const asProperty = (member) =>
  member.parameters && !ts.isAccessor(member)
    ? `${member.name.getText()}: ${functionType(member)};`
    : member.getText();

function* checkMembers(name, symbol, node) {
  const parameters = node.typeParameters ? `<${texts(node.typeParameters)}>` : "";
  const required = node.typeParameters?.filter((parameter) => !parameter.default) ?? [];
  const args = required.length > 0 ? `<${required.map(() => "string").join(", ")}>` : "";
  const [copy, installed] = [`Released${name}${args}`, `${name}${args}`];
  const bases = texts(node.heritageClauses?.flatMap((clause) => [...clause.types]));
  const members = node.members.filter(isPublic).map((member) => `{ ${asProperty(member)} }`);
  yield `interface Base${name}${parameters} ${bases && `extends ${bases}`} {}`;
  yield `type Released${name}${parameters} = ${[`Base${name}${args}`, ...members].join(" & ")};`;
  yield assignable(`keyof ${copy}`, `keyof ${installed}`);
  // A program may implement any interface, if only in a stub, so none may gain a required member.
  if (ts.isInterfaceDeclaration(node)) yield assignable(copy, installed);
  // Only programs create options. They also receive everything else.
  const properties = checker.getDeclaredTypeOfSymbol(symbol).getProperties();
  const isOptions = properties.every((property) => property.flags & ts.SymbolFlags.Optional);
  if (!isOptions) yield assignable(installed, copy);
  if (ts.isClassDeclaration(node)) {
    const own = node.members.find(ts.isConstructorDeclaration);
    const accepted = own ? signature(own) : `(...all: ConstructorParameters<typeof ${bases}>)`;
    yield assignable(`typeof ${name}`, `new ${accepted} => ${name}`);
  }
}

console.log(`import type { ${exported.map(({ name }) => name).join(", ")} } from "flotilla-kv";`);
console.log(`import type * as types from "flotilla-kv";`);
console.log(`import * as values from "flotilla-kv";`);
for (const each of exported) {
  const { name } = each;
  const symbol = each.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(each) : each;
  if (symbol.flags & ts.SymbolFlags.Value) console.log(`values.${name};`);
  for (const node of symbol.declarations) {
    if (ts.isTypeAliasDeclaration(node)) console.log(assignable(node.type.getText(), name));
    else if (ts.isFunctionDeclaration(node))
      console.log(assignable(`typeof ${name}`, `(${functionType(node)})`));
    else if (node.members) console.log([...checkMembers(name, symbol, node)].join("\n"));
    else throw new Error(`cannot check ${name}: add a case for its kind of declaration`);
  }
}
