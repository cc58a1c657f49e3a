import java.io.IOException;
import java.lang.reflect.Constructor;
import java.lang.reflect.Executable;
import java.lang.reflect.Field;
import java.lang.reflect.Member;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Type;
import java.lang.reflect.TypeVariable;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.jar.JarEntry;
import java.util.jar.JarFile;
import java.util.stream.Collectors;

/**
 * Prints the public API of the jar {@code args[0]}, in the format of checks/compat/check-api.sh.
 * The jar must be on the class path.
 */
public final class ListApi {
  private static final String GENERATED_DIRECTORY = "weft/v1/";

  private final Set<String> lines = new TreeSet<>();

  private ListApi() {}

  public static void main(String[] args) throws IOException, ClassNotFoundException {
    ListApi listing = new ListApi();
    try (JarFile jar = new JarFile(args[0])) {
      for (JarEntry entry : Collections.list(jar.entries())) {
        String path = entry.getName();
        if (path.endsWith(".class") && !path.startsWith(GENERATED_DIRECTORY)) {
          String name = path.substring(0, path.length() - ".class".length()).replace('/', '.');
          Class<?> type = Class.forName(name, false, ListApi.class.getClassLoader());
          if (isPublic(type)) {
            listing.addClass(type);
          }
        }
      }
    }
    listing.lines.forEach(System.out::println);
  }

  private void add(String subject, String fact) {
    lines.add(subject + " | " + fact);
  }

  private void addClass(Class<?> type) {
    String subject = type.getName();
    String kind = type.isInterface() ? "an interface" : type.isEnum() ? "an enum" : "a class";
    add(subject, "is " + kind + typeParameters(type.getTypeParameters()));
    addSupertypes(subject, type);

    List<Constructor<?>> constructors =
        Arrays.stream(type.getDeclaredConstructors()).filter(ListApi::isVisible).toList();
    constructors.forEach(constructor -> add(subject, "new" + signature(constructor)));
    boolean isExtensible =
        !Modifier.isFinal(type.getModifiers())
            && !type.isSealed()
            && (type.isInterface() || !constructors.isEmpty());
    if (isExtensible) {
      add(subject, "can be extended");
    }
    if (!constructors.isEmpty() && !Modifier.isAbstract(type.getModifiers())) {
      add(subject, "can be instantiated");
    }

    List<Member> members = new ArrayList<>(List.of(type.getMethods()));
    members.addAll(List.of(type.getFields()));
    for (Class<?> base = type; isExtensible && base != null; base = base.getSuperclass()) {
      Arrays.stream(base.getDeclaredMethods()).filter(ListApi::isVisible).forEach(members::add);
      Arrays.stream(base.getDeclaredFields()).filter(ListApi::isVisible).forEach(members::add);
    }
    for (Member member : members) {
      if (member.getDeclaringClass().getName().startsWith("weft.") && !member.isSynthetic()) {
        addMember(subject, member, isExtensible);
      }
    }
  }

  private void addSupertypes(String subject, Class<?> type) {
    List<Type> supertypes = new ArrayList<>(List.of(type.getGenericInterfaces()));
    if (type.getSuperclass() != null && type.getSuperclass() != Object.class) {
      supertypes.add(type.getGenericSuperclass());
    }
    List<Class<?>> classes = new ArrayList<>(List.of(type.getInterfaces()));
    classes.add(type.getSuperclass());
    for (int index = 0; index < supertypes.size(); index++) {
      Class<?> base = classes.get(index);
      if (isPublic(base)) {
        add(subject, "extends " + supertypes.get(index).getTypeName());
      }
      // The supertypes of library classes depend on the library's version.
      if (base.getName().startsWith("weft.")) {
        addSupertypes(subject, base);
      }
    }
  }

  private void addMember(String owner, Member member, boolean isExtensible) {
    String subject = owner + "." + member.getName();
    int modifiers = member.getModifiers();
    String prefix =
        Modifier.toString(modifiers & (Modifier.PUBLIC | Modifier.PROTECTED | Modifier.STATIC))
            + " ";
    if (member instanceof Field field) {
      add(subject, prefix + field.getGenericType().getTypeName());
      if (!Modifier.isFinal(modifiers)) {
        add(subject, "is writable");
      }
    } else if (member instanceof Method method) {
      add(subject, prefix + method.getGenericReturnType().getTypeName() + " " + signature(method));
      if (isExtensible && !Modifier.isFinal(modifiers) && !Modifier.isStatic(modifiers)) {
        add(subject, "can be overridden " + signature(method));
      }
      if (isExtensible && Modifier.isAbstract(modifiers)) {
        add(owner, "requires " + method.getName() + signature(method));
      }
    }
  }

  /**
   * Includes checked exceptions, because both adding and removing one breaks the compilation of
   * callers.
   */
  private static String signature(Executable executable) {
    String parameters = names(executable.getGenericParameterTypes(), ", ");
    if (executable.isVarArgs()) {
      parameters = parameters.replaceFirst("\\[]$", "...");
    }
    String checked =
        Arrays.stream(executable.getExceptionTypes())
            .filter(type ->
                !RuntimeException.class.isAssignableFrom(type)
                    && !Error.class.isAssignableFrom(type))
            .map(Class::getName)
            .sorted()
            .collect(Collectors.joining(", "));
    String clause = checked.isEmpty() ? "" : " throws " + checked;
    return typeParameters(executable.getTypeParameters()) + "(" + parameters + ")" + clause;
  }

  private static String typeParameters(TypeVariable<?>[] variables) {
    return variables.length == 0
        ? ""
        : Arrays.stream(variables)
            .map(variable -> variable.getName() + " extends " + names(variable.getBounds(), " & "))
            .collect(Collectors.joining(", ", "<", ">"));
  }

  private static String names(Type[] types, String separator) {
    return Arrays.stream(types).map(Type::getTypeName).collect(Collectors.joining(separator));
  }

  private static boolean isPublic(Class<?> type) {
    return Modifier.isPublic(type.getModifiers())
        && (type.getEnclosingClass() == null || isPublic(type.getEnclosingClass()));
  }

  private static boolean isVisible(Member member) {
    return (member.getModifiers() & (Modifier.PUBLIC | Modifier.PROTECTED)) != 0;
  }
}
