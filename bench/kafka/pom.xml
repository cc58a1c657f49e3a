<!-- Kafka for `cargo xtask bench peers`: `mvn -f bench/kafka dependency:copy-dependencies` puts its jars where that looks for them. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>weft</groupId>
  <artifactId>bench-kafka</artifactId>
  <version>0</version>
  <properties>
    <outputDirectory>${project.basedir}/../../target/kafka</outputDirectory>
  </properties>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId>
      <artifactId>kafka_2.13</artifactId>
      <version>4.1.0</version>
    </dependency>
  </dependencies>
</project>
