// Command apilist prints the public API of the module in the working directory, in the format of checks/compat/check-api.sh.
package main

import (
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"log"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
)

const module = "weft.local/weft"

func main() {
	packages, err := load()
	if err != nil {
		log.Fatal(err)
	}
	facts := listing{}
	for _, pkg := range packages {
		for _, name := range pkg.Scope().Names() {
			if token.IsExported(name) {
				facts.addObject(pkg.Name()+"."+name, pkg.Scope().Lookup(name))
			}
		}
	}
	fmt.Println(strings.Join(slices.Sorted(maps.Keys(facts)), "\n"))
}

// load returns the module's importable, handwritten packages from the compiler's export data.
func load() ([]*types.Package, error) {
	command := exec.Command("go", "list", "-export", "-f", `{{if ne .Name "main"}}{{.ImportPath}} {{.Export}}{{end}}`, "./...")
	command.Stderr = os.Stderr
	output, err := command.Output()
	if err != nil {
		return nil, fmt.Errorf("go list: %w", err)
	}
	files := map[string]string{}
	for line := range strings.Lines(string(output)) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		if file != "" && path != module+"/weftv1" && !strings.Contains(path+"/", "/internal/") {
			files[path] = file
		}
	}

	open := func(path string) (io.ReadCloser, error) { return os.Open(files[path]) }
	compiled := importer.ForCompiler(token.NewFileSet(), "gc", open)
	var packages []*types.Package
	for path := range files {
		pkg, err := compiled.Import(path)
		if err != nil {
			return nil, err
		}
		packages = append(packages, pkg)
	}
	return packages, nil
}

// listing is a set of lines.
type listing map[string]bool

func (l listing) add(subject, format string, args ...any) {
	l[subject+" | "+fmt.Sprintf(format, args...)] = true
}

func (l listing) addObject(subject string, object types.Object) {
	switch object := object.(type) {
	case *types.Const:
		l.add(subject, "const %s = %s", typeName(object.Type()), object.Val().ExactString())
	case *types.Var:
		l.add(subject, "var %s", typeName(object.Type()))
	case *types.Func:
		l.add(subject, "%s", typeName(object.Type()))
	case *types.TypeName:
		l.addType(subject, types.Unalias(object.Type()))
	}
}

func (l listing) addType(subject string, typ types.Type) {
	if named, ok := typ.(*types.Named); ok {
		if pkg := named.Obj().Pkg(); pkg != nil && (pkg.Path() == module+"/weftv1" || !strings.HasPrefix(pkg.Path(), module)) {
			l.add(subject, "alias of %s", typeName(named))
			return
		}
		if named.TypeParams().Len() > 0 {
			l.add(subject, "has type parameters %s", typeParameters(named.TypeParams()))
		}
	}
	if types.Comparable(typ) {
		l.add(subject, "is comparable")
	}

	switch underlying := typ.Underlying().(type) {
	case *types.Struct:
		l.add(subject, "is a struct")
		l.addFields(subject, underlying)
	case *types.Interface:
		l.add(subject, "is an interface")
		// A program cannot implement an interface that has an unexported method, so such an interface may grow.
		methods := slices.Collect(underlying.Methods())
		if !slices.ContainsFunc(methods, func(method *types.Func) bool { return !method.Exported() }) {
			l.add(subject, "can be implemented")
			for _, method := range methods {
				l.add(subject, "requires %s", method.Name())
			}
		}
	case *types.Signature:
		// An option is a function of an unexported type, which programs cannot write.
		if underlying.Params().Len() == 1 && isUnexported(underlying.Params().At(0).Type()) {
			l.add(subject, "is an option")
		} else {
			l.add(subject, "is %s", typeName(underlying))
		}
	default:
		l.add(subject, "is %s", typeName(underlying))
	}

	for receiver, typ := range map[string]types.Type{"value": typ, "pointer": types.NewPointer(typ)} {
		for method := range types.NewMethodSet(typ).Methods() {
			if method.Obj().Exported() {
				l.add(subject+"."+method.Obj().Name(), "%s method %s", receiver, typeName(method.Type()))
			}
		}
	}
}

// addFields lists the exported fields of a struct, including those promoted from embedded structs.
func (l listing) addFields(subject string, structure *types.Struct) {
	for field := range structure.Fields() {
		if field.Exported() {
			l.add(subject+"."+field.Name(), "field %s", typeName(field.Type()))
		}
		if embedded, ok := dereference(field.Type()).Underlying().(*types.Struct); ok && field.Embedded() {
			l.addFields(subject, embedded)
		}
	}
}

func dereference(typ types.Type) types.Type {
	if pointer, ok := typ.(*types.Pointer); ok {
		return pointer.Elem()
	}
	return typ
}

func isUnexported(typ types.Type) bool {
	named, ok := dereference(typ).(*types.Named)
	return ok && named.Obj().Pkg() != nil && !named.Obj().Exported()
}

// typeName formats a type without the names of parameters, which callers do not depend on.
func typeName(typ types.Type) string {
	signature, ok := typ.(*types.Signature)
	if !ok {
		return types.TypeString(typ, (*types.Package).Name)
	}
	parameters := typeNames(signature.Params())
	if last := len(parameters) - 1; signature.Variadic() {
		parameters[last] = "..." + strings.TrimPrefix(parameters[last], "[]")
	}
	name := fmt.Sprintf("func%s(%s)", typeParameters(signature.TypeParams()), strings.Join(parameters, ", "))
	if signature.Results().Len() > 0 {
		name += " (" + strings.Join(typeNames(signature.Results()), ", ") + ")"
	}
	return name
}

func typeNames(tuple *types.Tuple) []string {
	var names []string
	for variable := range tuple.Variables() {
		names = append(names, typeName(variable.Type()))
	}
	return names
}

func typeParameters(list *types.TypeParamList) string {
	var names []string
	for parameter := range list.TypeParams() {
		names = append(names, parameter.String()+" "+typeName(parameter.Constraint()))
	}
	if len(names) == 0 {
		return ""
	}
	return "[" + strings.Join(names, ", ") + "]"
}
