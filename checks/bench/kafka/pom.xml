<!-- Kafka for `cargo xtask bench peers` and `bench kafka`. `mvn -f checks/bench/kafka dependency:copy-dependencies` fetches the jars. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>weft</groupId>
  <artifactId>bench-kafka</artifactId>
  <version>0</version>
  <properties>
    <outputDirectory>${project.basedir}/../../../target/kafka</outputDirectory>
  </properties>
  <!-- Weft implements the protocol and settings of Kafka 4.1, and the differential test compares it with this broker. -->
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId>
      <artifactId>kafka_2.13</artifactId>
      <version>4.1.2</version>
    </dependency>
    <dependency>
      <groupId>org.apache.kafka</groupId>
      <artifactId>kafka-tools</artifactId>
      <version>4.1.2</version>
    </dependency>
  </dependencies>
</project>
